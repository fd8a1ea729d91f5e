"""Wrong behaviours for the functions that ``mutations.py`` and ``breaking_changes.py`` name.

Each takes the ``real`` function first, and then its arguments. The changed module imports this one while it is itself
being imported, so nothing of Countermand may be imported here.
"""

from copy import copy
from dataclasses import replace
from datetime import timedelta
from functools import partial
from itertools import chain
from unittest.mock import patch

from temporalio import workflow


def returning(value):
    """A function that only returns this value; or for a constant, this value."""
    return partial(_return, value)


def resolving_to(value):
    """As ``returning``, for an async function."""
    return partial(_resolve, value)


def _return(value, *_args, **_keywords):
    return value


async def _resolve(value, *_args, **_keywords):
    return value


# The calls of a graph.


def only_note_the_task(_real, table, position):
    table.running_tasks.add(position)


def replace_siblings_too(real, made_at, *, by):
    parent, starting = by[:-1], by[-1]
    others = [segment for segment in made_at[len(parent) : len(by)] if segment != starting]
    is_sibling = any((other.graph, other.step) == (starting.graph, starting.step) for other in others)
    return (made_at[: len(parent)] == parent and is_sibling) or real(made_at, by=by)


def take_a_call_in_use(real, row, site):
    return real(row.model_copy(update={"unclaimed": True}), site)


def keep_the_drawn_number(_real, _numbering, drawn):
    return drawn


def hold_nothing(real, row, **options):
    real(row, **options)
    row.stored_in = ()


def cut_off_events(real, caller):
    if hasattr(caller, "_receive"):
        caller._receive(None)
    real(caller)


def forget_the_key(real, deduplicator, *args, **options):
    real(deduplicator, *args, **options)
    deduplicator.key = None


# A step's call.


def leave_unlisted(real, saga, *args, **options):
    step = real(saga, *args, **options)
    saga.steps.remove(step)
    return step


async def list_after_the_call(real, recovery):
    await real(recovery)
    recovery._saga.steps.append(recovery._step)


async def await_unshielded(_real, work):
    return await work


def overlook_a_cancel(real, saga):
    with patch.object(saga, "cancel_cause", lambda: None):
        real(saga)


async def skip_the_confirmation(real, runner, step):
    if step.tool.name == "send_confirmation":
        step.forward.succeed({})
    else:
        await real(runner, step)


def forget_earlier_attempts(real, step, output):
    real(step, output)
    step.forward.rule_out_late_request()


# Forward recovery.


async def find_nothing(real, step, **options):
    output = await real(step, **options)
    return type(output)(answer="not_landed")


async def expect_no_lag(real, recovery):
    with patch.object(recovery, "_hidden_until", workflow.now()):
        return await real(recovery)


async def believe_an_empty_probe(real, recovery):
    evidence = await real(recovery)
    if evidence.finding.name == "NOTHING":
        recovery._step.forward.rule_out_late_request()
    return evidence


async def believe_the_last_refusal(real, recovery, fault):
    if fault.had_no_effect:
        recovery._step.forward.rule_out_late_request()
    await real(recovery, fault)


def lose_no_attempt(real, recovery, fault):
    real(recovery, replace(fault, is_lost=False))


def resend_only_with_a_key(real, evidence):
    return real(replace(evidence, has_attempts_left=evidence.has_key) if evidence.proves_absence else evidence)


def resume_every_call(real, evidence):
    return real(replace(evidence, resumes=True))


def wait_for_one_attempt(real, tool, call):
    return real(tool, call) if tool.lands_at_once else tool.timeout + tool.visible_within


def expect_no_retransmission(real, tool, call):
    return real(tool, call.model_copy(update={"retransmission_time": timedelta()}))


def lock_only_the_step(_real, step):
    return str(step.call.step_id)


def see_no_earlier_effect(real, step, baseline):
    real(step, baseline.model_copy(update={"earlier": ()}))


async def expect_nothing_hidden(real, *args, **options):
    await real(*args, **options)


# Undos.


async def undo_in_forward_order(real, saga):
    turned = copy(saga)
    turned.steps = saga.steps[::-1]
    await real(turned)


def refund_one_cent(real, step, *args, **options):
    given = real(step, *args, **options)
    return given.model_copy(update={"result": {**(given.result or {}), "total": "0.01 USD"}})


def repeat_the_key(real, undo, *, is_last):
    real(undo, is_last=is_last)
    if (check := undo._step.record.check).key_suffix:
        undo._step.change(check=check.model_copy(update={"key_suffix": ":again"}))


async def undo_blindly(_real, _tool, undo, call, args, **_options):
    return await undo(call, args, None)


async def believe_the_undo(real, tool, undo, *args, **options):
    return await real(replace(tool, probe=None), undo, *args, **{**options, "last_recheck": True, "must_show": True})


async def doubt_no_probe(real, tool, *args, **options):
    undone = await real(tool, *args, **options)
    return (
        undone.model_copy(update={"evidence": "verified"}) if tool.probe and undone.evidence == "doubtful" else undone
    )


def ignore_the_objection(real, predictor, step, preview, undone):
    if not isinstance(preview, str):
        preview = preview.model_copy(update={"objection": ""})
    return real(predictor, step, preview, undone)


# The crash matrix.


async def always_be_slow(real, testbed, held):
    draws = chain([0.0], iter(held.draw.random, None))
    with patch.object(held.draw, "random", partial(next, draws)):
        return await real(testbed, held)
