"""Finds the later sagas that the revocation of a step would harm.

A saga releases its locks when it commits, and later sagas build on what it has done. No look at the provider shows
that: the plan is "pro" whether one saga has set it, or two. So the records are compared. A later step relies on an
earlier one in these cases::

    the earlier step                        the later step
    has a result under ``once_per``         has reused that result
    has returned a new id                   has that id as an argument, or returns it under another name
    is undone by values, and has a lock     has the same lock; if both are restorable, it sets one of the same fields
    is undone by values, and has no lock    is an equal call with an equal result, so no undo can tell them apart

An undo by an id or a key hits only its own effect. Its locks don't matter, so orders may share the lock of their stock.

A later step no longer relies on anything once its probe proves it gone, as after staff have undone it by hand.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from operator import itemgetter
from typing import NamedTuple

from pydantic import JsonValue
from temporalio import activity
from temporalio.client import Client

from countermand.saga.execution.open_sagas import open_steps_that_may_use
from countermand.saga.execution.results import recorded_args
from countermand.saga.execution.undo_verification import Seen, finds_effect
from countermand.saga.execution.unnamed import check_same_folder
from countermand.saga.history.load import all_steps
from countermand.saga.history.runs import ClosedSaga, read_closed
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.changed_values import MOST_HARMED, saga_mark
from countermand.saga.model.conflicts import RELIED_ON
from countermand.saga.model.exception_formatting import for_developer
from countermand.saga.model.ids import BATCH_QUEUE
from countermand.saga.model.lock_names import declared_locks
from countermand.saga.model.reports import LASTING, SagaState
from countermand.saga.model.serialization import canonical, kind_of, leaves_in
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.toolset import served_tools
from countermand.saga.model.types import CallOutcome, EffectKind
from countermand.saga.pipeline.pipeline import pipeline_limiting
from countermand.saga.records.search import effect_terms, ids_in, lock_terms, term

_Path = tuple[str, ...]


async def harmed_sagas(
    tool: ToolSpec, saga: ClosedSaga, step: RecordedStep, *, absent_at: datetime | None = None
) -> dict[str, str]:
    """Find the first few later sagas that rely on a step, and return their objections by their ``saga_mark``.

    At ``absent_at``, the step's values were gone, as from a cart after its checkout. If the checkout's undo brings
    them back, they are not those of a saga that had ended by then.
    """
    from countermand.saga.records.store import records_of  # noqa: PLC0415 - SQLAlchemy would slow every import

    client = activity.client()
    records = records_of(client)
    effect = _Effect(tool, step, saga.task_queue)
    if await records.is_locked_by_open_saga(client, effect.locks):
        return {"open": "a later saga, which has not ended yet, holds its lock"}
    # This comes before the records, so that a saga which ends meanwhile is found in one of the two.
    if await effect.is_used_by_open_saga(client):
        return {"open": "a later saga, which has not ended yet, relies on it"}

    harmed: dict[str, str] = {}
    # A lock is held until its saga ends, but an id can be used as soon as its step has returned.
    with_object = dict.fromkeys(await records.ended_after(client, saga, effect.terms), True)
    with_id = dict.fromkeys(await records.ended_since_start(saga, effect.id_terms), False)
    for (saga_id, execution), may_share_object in (with_id | with_object).items():
        later = await read_closed(client, saga_id, execution)
        if later is None or (absent_at and later.decided < absent_at):
            continue
        if user := await effect.user_in(later, may_share_object=may_share_object):
            harmed[saga_mark(user.call)] = _objection(user, step)
        if len(harmed) == MOST_HARMED:
            break
    return harmed


def _objection(later: RecordedStep, revoked: RecordedStep) -> str:
    """Say why a step must stay. Only operators read which saga is the reason, and only those of its tenant."""
    which = f"{later.tool} of {later.call.saga_id}" if _share_tenant(later, revoked) else "a saga of another tenant"
    return for_developer(RELIED_ON, f"{which} has used its lock, object or result: revoke that too")


def _share_tenant(first: RecordedStep, second: RecordedStep) -> bool:
    return first.call.principal.tenant == second.call.principal.tenant


class _Id(NamedTuple):
    """An id in a call. A field that is only named ``id`` does not say of which ``kind`` it is."""

    value: str
    kind: str | None

    def may_be_of(self, kinds: set[str | None]) -> bool:
        return bool(kinds) and (self.kind is None or not kinds.isdisjoint({self.kind, None}))


class _Effect:
    """What the undo of a step takes away.

    Attributes:
        locks: The locks under which the undo may hit the effect of another call, or a result that it has reused.
        terms: The ``effect_terms`` of such calls.
        id_terms: The search terms of the ids that the step has made.
    """

    def __init__(self, tool: ToolSpec, step: RecordedStep, task_queue: str) -> None:
        self._step = step
        self._task_queue = task_queue
        self.locks = set(step.call.locks)
        self.terms = effect_terms(step, task_queue)
        self._kinds = {path.rpartition(".")[2]: kind for path, kind in tool.result_ids.items()}
        if tool.undo_names_effect:
            self.locks.difference_update(declared_locks(step.call.locks))
            self.terms = lock_terms(self.locks)
        # The locks of an update name its object, whose id is not new.
        self._ids = set[_Id]() if tool.is_restorable else self._new_ids(tool)
        self.id_terms = {term("id", value) for value, _ in self._ids}

    def _new_ids(self, tool: ToolSpec) -> set[_Id]:
        """The ids that the step has returned, and was not given: the declared ones, or else all that look like ids."""
        # A result that is no object is recorded in the field "result". If it is no id, no call names it as one.
        returned = _ids_in(self._step.result, {"result": "", **self._kinds})
        given = _ids_in(self._step.args, tool.argument_ids)
        # An id may also be given as a text under another name. A number may equal a quantity by chance.
        arguments = [*map(itemgetter(1), leaves_in(self._step.args))]
        kinds = {*self._kinds.values()} or {id_.kind for id_ in returned}
        return {id_ for id_ in returned - given if id_.kind in kinds and id_.value not in arguments}

    async def is_used_by_open_saga(self, client: Client) -> bool:
        """Whether a saga that has not ended has passed one of the new ids to a tool."""
        call = self._step.call
        steps = await open_steps_that_may_use(client, call.principal.tenant, {value for value, _ in self._ids})
        return any(saga_mark(step.call) != saga_mark(call) and self._is_named_by(step) for step in steps)

    async def user_in(self, saga: ClosedSaga, *, may_share_object: bool) -> RecordedStep | None:
        """The first step of a later saga that relies on this effect."""
        steps = await _standing_steps(activity.client(), saga)
        # If an order is sent twice, the second saga only repeats the first. Both are the same order.
        if steps:
            steps = [*steps, *saga.repeated]
        for step in steps:
            shares_object = may_share_object and not self.terms.isdisjoint(effect_terms(step, saga.task_queue))
            relies = self._is_named_by(step) or (shares_object and await _share_a_field(self._step, step))
            if relies and not (self._can_probe(saga, step) and await _is_undone_by_hand(step)):
                return step
        return None

    def _can_probe(self, saga: ClosedSaga, step: RecordedStep) -> bool:
        """Whether a later step is a finished call of this application. Another may have tools of the same name."""
        is_of_application = saga.task_queue.removesuffix(BATCH_QUEUE) == self._task_queue.removesuffix(BATCH_QUEUE)
        # A repeat has made no call for a probe to find, and an unanswered call may still land.
        is_finished_call = step in saga.steps and step.outcome is CallOutcome.DONE
        return is_of_application and is_finished_call

    def _is_named_by(self, later: RecordedStep) -> bool:
        """Whether a step was given one of the new ids, or its result refers to one, as by ``replaced_record_id``."""
        tool = served_tools().find(later.tool)
        given = _ids_in(later.args, tool.argument_ids if tool else {})
        # Two orders that both return a ``warehouse_id`` have not made that warehouse.
        returned = _ids_in(later.result, self._kinds) - self._ids
        # Order 7 is not customer 7. But ``pi_7`` is one object, whatever its fields are called.
        texts = {id_.value for id_ in given | returned if not id_.value.isdecimal()}
        kinds_given = defaultdict[str, set[str | None]](set)
        for id_ in given:
            kinds_given[id_.value].add(id_.kind)
        is_named = any(id_.value in texts or id_.may_be_of(kinds_given[id_.value]) for id_ in self._ids)
        return is_named and _share_tenant(later, self._step)


def _ids_in(value: JsonValue, kinds: Mapping[str, str]) -> set[_Id]:
    """The ids that a search would find in a value, each with its declared kind, or else that of its field's name."""
    return {
        _Id(id_, kinds.get(field) or kind_of(field))
        for field, leaf in leaves_in(value)
        for id_ in ids_in({field: leaf}, set(kinds))
    }


async def _standing_steps(client: Client, saga: ClosedSaga) -> Sequence[RecordedStep]:
    """The steps of a later saga that a revocation could harm."""
    steps = saga.steps
    if saga.state in {SagaState.COMPENSATING, SagaState.NEEDS_ATTENTION}:
        # Its undos go on, so its record may be behind.
        steps = await all_steps(client, saga.id, saga.first_call.execution)
    # The receipt that a revoked saga has mailed must not keep older sagas from being revoked.
    return [step for step in steps if step.in_effect and (saga.state in LASTING or _has_undo(step))]


def _has_undo(step: RecordedStep) -> bool:
    tool = served_tools().find(step.tool)
    return tool is None or tool.effect is EffectKind.COMPENSABLE


async def _is_undone_by_hand(step: RecordedStep) -> bool:
    """Whether a step's probe proves that all its effect is gone. A probe that fails proves nothing."""
    with suppress(Exception):
        tool = served_tools().named(step.tool)
        # A tool that was made for one request may hold another user's account, which would not show the effect.
        is_shared = tool.name in served_tools()
        is_visible = step.ended is not None and step.ended + tool.visible_within <= activity.info().started_time
        if is_shared and is_visible and await _probe_is_conclusive(tool, step):
            await check_same_folder(step.call)
            if pipeline := pipeline_limiting(tool):
                await pipeline.wait_for_rate_slot(tool)
            call = step.call.model_copy(update={"snapshot": step.snapshot})
            return await finds_effect(tool, call, recorded_args(tool, step.args)) is Seen.ABSENT
    return False


async def _probe_is_conclusive(tool: ToolSpec, step: RecordedStep) -> bool:
    """Whether a step is undone if its probe misses it. A probe by values also misses a booking that was moved."""
    if not tool.tracking:
        return not tool.probes_by_values
    # No read shows whether a step still relies on a value that it has only set again.
    changed = _changed_fields(step)
    intended = await tool.tracking.intended(step.call, recorded_args(tool, step.args))
    return changed is not None and changed.issuperset(dict(_values_by_path(intended)))


async def _share_a_field(step: RecordedStep, later: RecordedStep) -> bool:
    """Whether the undo of a step may change what a later step has set in the same object."""
    changed = _changed_fields(step)
    changed_later = _changed_fields(later)
    # The later step's tool may be gone, and its ``sets`` may fail outside the context of its call.
    with suppress(Exception):
        tool = served_tools().named(later.tool)
        if changed and changed_later is not None and tool.tracking:
            # A snapshot lacks the fields that had their value already.
            intended = await tool.tracking.intended(later.call, recorded_args(tool, later.args))
            set_later = changed_later.union(dict(_values_by_path(intended)))
            return bool(changed & _with_parents(set_later) or set_later & _with_parents(changed))
    return changed != set()


def _changed_fields(step: RecordedStep) -> set[_Path] | None:
    """The paths of the innermost fields that an update has changed. None for any other step."""
    snapshot = step.snapshot
    if snapshot is None or None in (snapshot.before, snapshot.after):
        return None
    return {path for path, _ in set(_values_by_path(snapshot.before)) ^ set(_values_by_path(snapshot.after))}


def _values_by_path(value: JsonValue, path: _Path = ()) -> Iterator[tuple[_Path, bytes]]:
    """Yield the innermost values of an object. As for its undo, a list is one value."""
    if not isinstance(value, dict):
        yield path, canonical(value)
        return
    for name, inner in value.items():
        yield from _values_by_path(inner, (*path, name))


def _with_parents(paths: set[_Path]) -> set[_Path]:
    """Some paths, and those of the objects that have them: whoever sets ``billing`` also sets ``billing.city``."""
    return {path[:length] for path in paths for length in range(1, len(path) + 1)}
