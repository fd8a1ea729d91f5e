"""Reads the arguments and results that were too large for one workflow to pass to another."""

import asyncio
from dataclasses import dataclass, field
from typing import NamedTuple
from weakref import WeakKeyDictionary

from cachetools import LRUCache
from temporalio.client import Client
from temporalio.exceptions import ApplicationError

from countermand.saga.audit.entries import digest
from countermand.saga.history.load import own_events, read_ledger
from countermand.saga.history.segments import locate
from countermand.saga.ledger.events import Sealed
from countermand.saga.ledger.fold import fold
from countermand.saga.ledger.saga import RecordedSaga
from countermand.saga.ledger.steps import RecordedStep, StepName
from countermand.saga.model.ids import SagaName
from countermand.saga.model.types import JsonObject, ObjectSnapshot, PayloadRef, StepContext

_CACHED_SAGAS = 4
"""Sagas whose steps a process caches: a rollback reads the same saga once per step."""


class StepPayloads(NamedTuple):
    """The parts of a step that may be too large to carry."""

    args: JsonObject
    result: JsonObject | None
    snapshot: ObjectSnapshot | None


async def load_payloads(client: Client, call: StepContext, tool: str, left_out: PayloadRef) -> StepPayloads:
    """Read a step's arguments, result and snapshot, which were too large to carry, from the saga's histories.

    Raises:
        ApplicationError: No history has them, or not any more. Not retryable.
    """
    saga = SagaName(call.saga_id, call.execution)
    cached = _caches.setdefault(client, LRUCache(_CACHED_SAGAS)).setdefault(saga, _CachedSteps())
    step = StepName(call.step_no, tool)
    async with cached.lock:
        if payloads := _payloads_among(cached.versions, step, left_out):
            return payloads
        # The saga has not been read yet, or was read before it had this step.
        cached.versions = await _all_versions(client, saga)
        if payloads := _payloads_among(cached.versions, step, left_out):
            return payloads
    raise ApplicationError(
        f"the arguments or the result of {tool} (step {call.step_no}) were too large to carry, and no history of saga "
        f"{call.saga_id} has them: undo the step at its provider, then decide --done-by-hand",
        type="LeftOutAndLost",
        non_retryable=True,
    )


def _payloads_among(steps: list[RecordedStep], name: StepName, left_out: PayloadRef) -> StepPayloads | None:
    """Find a step's payloads among the versions that several runs have of it; None if one that it needs is missing.

    After a reset, another call may have had the step's number. So only payloads with the right digests count.
    """
    versions = [step for step in steps if step.name == name]
    all_args = [step.args for step in versions if step.left_out is None]
    args = next((args for args in all_args if digest(args) == left_out.args), None)
    if args is None:
        return None

    all_results = [step.result for step in versions if step.result is not None]
    # The undo of a call that failed halfway gets the result that names the part which was done.
    all_results += [step.known_part for step in versions if step.known_part is not None]
    result = next((result for result in all_results if digest(result) == left_out.result), None)
    # Without a digest, the call had no result, so none is missing.
    if result is None and left_out.result is not None:
        return None

    # The best snapshot is one that also has the object's value after the call.
    snapshots = [step.snapshot for step in versions if step.snapshot is not None]
    snapshot = max(snapshots, key=lambda snapshot: snapshot.has_after, default=None)
    return StepPayloads(args, result, snapshot)


@dataclass
class _CachedSteps:
    """Every version of a saga's steps. By the lock, undos that run at the same time share one read."""

    versions: list[RecordedStep] = field(default_factory=list[RecordedStep])
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


_caches: WeakKeyDictionary[Client, LRUCache[SagaName, _CachedSteps]] = WeakKeyDictionary()


async def _all_versions(client: Client, saga: SagaName) -> list[RecordedStep]:
    """The steps as the saga's calls have left them, and as they are now. A later probe may have found a result."""
    segments = await locate(client, *saga)
    if segments is None:
        return []
    versions = [*segments.record.steps] if segments.record else []
    for events in await own_events(client, segments):
        versions += fold(RecordedSaga(id=segments.id), [each for each in events if not isinstance(each, Sealed)]).steps
    if segments.later:
        versions += (await read_ledger(client, segments)).saga.steps
    return versions
