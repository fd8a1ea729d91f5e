"""Tells a call's own effect from equal ones, by probes before and after the call.

A probe by values finds any equal effect: last month's order, or that of a concurrent saga. So equal calls take turns
at a probe lock, and a call owns only what its probe did not show before it::

    saga A    takes the lock      baseline: order 1        the call succeeds       finds order 2      releases the lock
    saga B    takes the lock      baseline: orders 1, 2    the response is lost    finds order 3, which is its own

If the lookup lags, B's baseline could lack order 2. So when A does not find its order, it leaves with the lock the time
by which that order will show, and B waits until then.

Without a usable baseline, the probe can prove only that there is no effect at all. The call is still made, unless that
probe is its only evidence.
"""

import asyncio
from contextlib import suppress
from datetime import timedelta
from functools import partial

from temporalio import workflow
from temporalio.exceptions import ActivityError, WorkflowAlreadyStartedError, is_cancelled_exception

from countermand.saga.execution.activity_scheduling import despite_outage, look_up
from countermand.saga.execution.live_saga import LiveSaga
from countermand.saga.execution.results import is_other_result
from countermand.saga.execution.step import SagaStep
from countermand.saga.model.activity_inputs import ProbeOutput
from countermand.saga.model.changed_values import short_digest
from countermand.saga.model.default_timeouts import RETRY_ACTIVITY, timeout_past_pivot
from countermand.saga.model.lock_names import declared_locks
from countermand.saga.model.mcp_data import recorded_data
from countermand.saga.model.reports import CauseKind
from countermand.saga.model.types import CallOutcome, JsonObject, ProbeAnswer, ProbeBaseline
from countermand.saga.model.workflow_helpers import uninterrupted
from countermand.saga.pipeline.attempts import LateResult

_CANNOT_TELL = ProbeOutput(answer=ProbeAnswer.UNKNOWN)


async def take_baseline(saga: LiveSaga, step: SagaStep) -> None:
    """Take a step's probe lock, and record what its probe shows before the call.

    Raises:
        ToolBusy: An equal call has kept the lock for longer than an attempt and its recovery take, or the database
            is unavailable until this call's recovery deadline.
        CancelledError: The step was stopped.
    """
    lock = _probe_lock_of(step)
    # A failed sibling keeps the lock until the rollback, which may itself wait for this step.
    while saga.locks.wants_probe_lock(lock):
        await workflow.wait_condition(lambda: not saga.locks.wants_probe_lock(lock) or saga.failure is not None)
        if saga.failure is not None:
            return
    # The holder may be a batch's line, or past its pivot. Its fault must not fail this call.
    longest_recovery = timeout_past_pivot(saga.options.lock_timeout) + step.tool.late_window(step.call)
    outage_timeout = saga.options.lock_timeout
    if saga.pivoted and step.client_options.can_finish_later:
        # The saga can't roll back any more, so a refusal would need an operator.
        outage_timeout = timeout_past_pivot(outage_timeout)
    hidden_until = await saga.locks.acquire_probe_lock(
        step, lock, within=step.tool.timeout + longest_recovery, outage_timeout=outage_timeout
    )

    hidden_for = hidden_until - workflow.now() if hidden_until else timedelta()
    earlier = None
    # A longer time means that an equal call got no response. A call without a fault does not wait minutes for that.
    if hidden_for <= step.tool.visible_within:
        earlier = await _earlier_matches(saga, step)
    if earlier is not None and hidden_for > timedelta():
        await workflow.sleep(hidden_for, summary=f"step {step.no} waits until an equal call shows")
        earlier = await _earlier_matches(saga, step)
    step.record_baseline(ProbeBaseline(lock=lock, earlier=earlier))


def _probe_lock_of(step: SagaStep) -> str:
    """The lock of all calls that the step's probe can't tell apart."""
    locks = [] if step.tool.probe_by == "values" else declared_locks(step.call.locks)
    return f"{step.tool.first_name}:{short_digest([*locks] or step.args)}"


async def _earlier_matches(saga: LiveSaga, step: SagaStep) -> tuple[str, ...] | None:
    """The ids of all equal effects. None if the probe fails, or returns a single record, which may hide others."""
    try:
        probed = await despite_outage(partial(look_up, step), saga.options.recovery_time)
    except ActivityError as error:
        if is_cancelled_exception(error):
            raise asyncio.CancelledError from error
        return None
    if probed.answer is ProbeAnswer.NOT_LANDED:
        return ()
    return probed.matches or None


async def confirm_effect(step: SagaStep, result: JsonObject) -> bool:
    """Probe a call that has succeeded, if it has a baseline or was resent. Returns whether its effect is visible.

    A resend without a key rests on declared delays. If these were too short, a second effect may show here, and is
    reported.
    """
    baseline = step.call.baseline
    if baseline is not None and baseline.earlier is None:
        return False
    # An update that lands twice sets the same values.
    may_be_doubled = step.call.resends > 0 and not step.tool.is_restorable
    if baseline is None and not may_be_doubled:
        return False

    probed = await _probe_once(step)
    if may_be_doubled:
        probed = await _report_second_effect(step, result, probed)
        if probed.answer is ProbeAnswer.INCOMPLETE:
            step.fail(CallOutcome.UNKNOWN, CauseKind.UNKNOWN, "it was resent, and its probe still finds only a part")
            step.forward.record_partial_effect()
            return False
    is_visible = probed.answer is ProbeAnswer.LANDED
    if baseline is not None:
        has_id = is_visible and bool(probed.matches)
        own = probed.matches[0] if has_id else short_digest(probed.result or result)
        step.record_baseline(baseline.model_copy(update={"own": own, "is_own_an_id": has_id, "was_seen": is_visible}))
    return is_visible


async def _report_second_effect(step: SagaStep, result: JsonObject, probed: ProbeOutput) -> ProbeOutput:
    """Treat a second effect like the late result of the attempt before the resend. Returns the latest probe."""
    if probed.answer is not ProbeAnswer.LANDED or probed.result is None or _differs(probed.result, result):
        # The probe has failed, or may not show the effect of the resend yet.
        with suppress(asyncio.CancelledError):
            await workflow.sleep(step.tool.visible_within, summary=f"has step {step.no} landed twice?")
        again = await _probe_once(step)
        if again is not _CANNOT_TELL or probed.answer is not ProbeAnswer.INCOMPLETE:
            probed = again

    second = _second_effect(step, result, probed)
    if second is not None:
        call = step.call.model_copy(update={"attempt": step.call.attempt - 1})
        late = LateResult(tool=step.tool.name, call=call, result=second)
        await uninterrupted(_hold(late))
    return probed


def _second_effect(step: SagaStep, result: JsonObject, probed: ProbeOutput) -> JsonObject | None:
    """The record of an effect besides the one that the call has returned; None if the probe shows none."""
    if probed.matches:
        return max(probed.duplicates, key=lambda found: is_other_result(found, result), default=None)
    # A single record may also differ because its status has moved on. After a mere rejection, that is the only cause.
    if probed.result is not None and step.forward.had_request_in_transit and _differs(probed.result, result):
        return probed.result
    return None


def _differs(found: JsonObject, result: JsonObject) -> bool:
    if is_other_result(found, result):
        return True
    # In a history without this patch, the blocks of an MCP result were compared, and the commands must stay the same.
    has_other_blocks = recorded_data(found) is not found and result.get("result") not in (None, found["result"])
    return has_other_blocks and not workflow.patched("MCP results are compared by their data")


async def _hold(late: LateResult) -> None:
    with suppress(WorkflowAlreadyStartedError):
        await workflow.start_child_workflow(
            RETRY_ACTIVITY, late.as_input(), id=late.workflow_id, parent_close_policy=workflow.ParentClosePolicy.ABANDON
        )


async def _probe_once(step: SagaStep) -> ProbeOutput:
    """No failure of this probe, and no cancel, changes the outcome of the call."""
    with suppress(ActivityError, asyncio.CancelledError):
        return await look_up(step, attempts=1)
    return _CANNOT_TELL
