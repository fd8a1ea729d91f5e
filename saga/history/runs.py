"""Reads a saga from the runs of all its workflows: its steps, its large payloads, and whether it holds its locks.

No single history has a whole saga. One saga may be spread over these workflows, and a reset gives each further runs::

    run-7              its calls, and the undos of its rollback
    recover/run-7      its undos, if its own workflow was terminated
    revoke/run-7       its undos, if it was revoked after its commit
    residuals/run-7    the undos that had to wait

A workflow id may be used again, for a new saga. The execution id tells such uses apart. Once Temporal deletes a saga's
histories, its record (``ClosedSaga``) takes their place.
"""

import asyncio
from abc import ABC, abstractmethod
from collections import OrderedDict
from collections.abc import Collection
from contextlib import suppress
from datetime import UTC, datetime
from itertools import chain
from operator import not_
from typing import NamedTuple
from weakref import WeakKeyDictionary

from pydantic import Field
from temporalio.api.history.v1 import HistoryEvent
from temporalio.client import Client, Interceptor, WorkflowExecutionDescription, WorkflowExecutionStatus
from temporalio.exceptions import ApplicationError, TemporalError
from temporalio.service import RPCError, RPCStatusCode

from countermand.saga.audit.entries import digest
from countermand.saga.history.steps import RecordedStep, merge_runs, recorded_steps
from countermand.saga.history.temporal_queries import SAGA_STATE, if_found, quoted, read_start_input
from countermand.saga.model.ids import OPTIONS, RECOVER, RESIDUALS, SAGA_RUN, execution_of, saga_id_of, workflow_ids_of
from countermand.saga.model.reports import LASTING, UNFINISHED, ReplacedCall, Residual, RollbackCause, SagaState
from countermand.saga.model.types import (
    FrozenModel,
    JsonObject,
    ObjectSnapshot,
    PayloadRef,
    Principal,
    SagaOptions,
    StepContext,
)

APPLICATION_SAGA = "ApplicationSaga"

APPLICATION_WORKFLOWS = {APPLICATION_SAGA, "GraphTurn"}
"""The workflows of graphs and blocks. Each of their calls brings a description of its tool."""


_CLOSES_WITHIN = 3.0
"""Seconds to wait for a committed saga's workflow to close. With a worker, it waits at most 2 s for the audit log."""

_CACHED_SAGAS = 4
"""Sagas whose steps a process caches: a rollback reads the same saga once per step."""

_FINAL = {*LASTING, SagaState.COMPENSATED, SagaState.PARTLY_COMPENSATED}
"""The states in which a saga has nothing left to undo."""

_CUT_OFF = {WorkflowExecutionStatus.TERMINATED, WorkflowExecutionStatus.TIMED_OUT}
"""The ways in which a workflow ends without running any more code, so that its saga needs a recovery."""


# Reads a saga's steps from the histories of all its workflows, and payloads that were too large to carry.


async def all_steps(client: Client, saga_id: str, execution: str | None = None) -> list[RecordedStep]:
    """A saga's steps from every run of its workflow, recovery, revocation and residuals.

    If its id was used more than once, they are those of one ``execution``, by default the newest.
    """
    execution = execution or await read_execution(client, saga_id)
    runs = await _runs(client, saga_id)
    if execution:
        runs = [_of_execution(run, execution) for run in runs]
    return merge_runs(runs)


def _of_execution(steps: list[RecordedStep], execution: str) -> list[RecordedStep]:
    """The steps of one use of a saga's id."""
    return [step for step in steps if step.call.execution == execution]


async def read_execution(client: Client, workflow_id: str, run_id: str | None = None) -> str | None:
    """The execution that a run belongs to, by default the newest run; None if there is no such run."""
    first = await if_found(_first_event(client, workflow_id, run_id))
    if first is None:
        return None
    # A reset keeps the original run's id, so all runs of one saga have the same execution.
    return execution_of(first.workflow_execution_started_event_attributes.original_execution_run_id)


async def predates_saga(client: Client, later: WorkflowExecutionDescription, saga_id: str) -> bool:
    """Whether a recovery, a revocation or a residuals workflow ended before the saga's id was used again.

    Such a workflow belongs to an earlier saga with that id, and says nothing about the present saga.
    """
    # ``workflows_of`` also passes the saga's own workflow.
    if later.close_time is None or later.id == saga_id:
        return False
    first = await if_found(_first_event(client, saga_id))
    return first is not None and later.close_time < first.event_time.ToDatetime(UTC)


async def _first_event(client: Client, workflow_id: str, run_id: str | None = None) -> HistoryEvent:
    handle = client.get_workflow_handle(workflow_id, run_id=run_id)
    first = await anext(handle.fetch_history_events(page_size=1))
    is_retry = first.workflow_execution_started_event_attributes.attempt > 1
    if run_id is None and is_retry and (committed := await _committed_attempt(await handle.describe())):
        return await _first_event(client, workflow_id, committed)
    return first


async def _committed_attempt(run: WorkflowExecutionDescription) -> str | None:
    """The id of the earlier run whose saga a retry has taken for its own. Readers treat that run as the newest."""
    # A continue-as-new inherits the memo, so it names the run to which it applies.
    runs: dict[str, str] = await run.memo_value(SAGA_RUN, {})
    return runs.get(run.run_id)


async def describe_workflow(
    client: Client, workflow_id: str, run_id: str | None = None
) -> WorkflowExecutionDescription | None:
    """Describe a run of a workflow id, by default the newest; None if there is none.

    If an application's saga has committed but is still writing its audit entries, this waits briefly for it to close,
    so that a caller who has seen "committed" finds a saga that has ended.
    """
    handle = client.get_workflow_handle(workflow_id, run_id=run_id)
    run = await if_found(handle.describe())
    if run is not None and run_id is None and (committed := await _committed_attempt(run)):
        return await describe_workflow(client, workflow_id, committed)
    if run is None or not _is_closing_after_commit(run):
        return run
    with suppress(TimeoutError, TemporalError):
        await asyncio.wait_for(handle.result(), _CLOSES_WITHIN)
    return await if_found(handle.describe())


def _is_closing_after_commit(run: WorkflowExecutionDescription) -> bool:
    """Whether an application's saga has answered its client's commit, and its workflow has yet to close."""
    return run.workflow_type == APPLICATION_SAGA and _state(run) in LASTING and run.close_time is None


async def inherited_options(client: Client, saga_id: str, options: SagaOptions) -> SagaOptions:
    """The options for a saga's recovery or revocation: these, with the saga's own ``approver`` and ``heal_for``."""
    return inherit(await _options_of(client, saga_id), options)


def inherit(own: SagaOptions, options: SagaOptions) -> SagaOptions:
    """As ``inherited_options``, if the saga's ``own`` options are known."""
    return options.model_copy(update={"approver": own.approver, "heal_for": own.heal_for})


async def _options_of(client: Client, saga_id: str) -> SagaOptions:
    """The options that a saga was started with, from its history or else its record; the defaults if unknown."""
    run = await describe_workflow(client, saga_id)
    if run is None:
        closed = await read_closed(client, saga_id)
        return closed.options if closed else SagaOptions()
    # A user's workflow passes its options in its code, not in its input.
    if run.workflow_type not in APPLICATION_WORKFLOWS:
        return await run.memo_value(OPTIONS, SagaOptions(), type_hint=SagaOptions)

    start = await read_start_input(client, saga_id, JsonObject)
    return SagaOptions.model_validate(start.get("options", {}))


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
    cache = _caches.setdefault(client, _StepCache())
    # The cached histories may be older than the step, so a miss is followed by a fresh read.
    for fresh in (False, True):
        runs = await cache.runs(client, call.saga_id, fresh=fresh)
        versions = [step for step in chain.from_iterable(runs) if step.no == call.step_no and step.tool == tool]
        if (payloads := _payloads_among(versions, left_out)) is not None:
            return payloads
    raise ApplicationError(
        f"the arguments or the result of {tool} (step {call.step_no}) were too large to carry, and no history of saga "
        f"{call.saga_id} has them: undo the step at its provider, then decide --done-by-hand",
        type="LeftOutAndLost",
        non_retryable=True,
    )


def _payloads_among(versions: list[RecordedStep], left_out: PayloadRef) -> StepPayloads | None:
    """Find a step's payloads among the versions that several runs have of it; None if one that it needs is missing.

    After a reset, another call may have had the step's number. So only payloads with the right digests count.
    """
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


class _StepCache:
    """The steps of the most recently read sagas."""

    def __init__(self) -> None:
        self._runs: OrderedDict[str, list[list[RecordedStep]]] = OrderedDict()
        self._locks: dict[str, asyncio.Lock] = {}

    async def runs(self, client: Client, saga_id: str, *, fresh: bool) -> list[list[RecordedStep]]:
        """The steps of every run, possibly from the cache; ``fresh`` reads the histories again."""
        # Undos of one saga that run at the same time share one read.
        async with self._locks.setdefault(saga_id, asyncio.Lock()):
            if fresh or saga_id not in self._runs:
                self._runs[saga_id] = await _runs(client, saga_id)
            self._runs.move_to_end(saga_id)
            while len(self._runs) > _CACHED_SAGAS:
                oldest, _ = self._runs.popitem(last=False)
                self._locks.pop(oldest, None)
            return self._runs[saga_id]


_caches: WeakKeyDictionary[Client, _StepCache] = WeakKeyDictionary()


async def _runs(client: Client, saga_id: str) -> list[list[RecordedStep]]:
    """The steps of each run of each of a saga's workflows. The runs of one workflow are listed oldest first."""
    runs: list[list[RecordedStep]] = []
    for workflow_id in workflow_ids_of(saga_id):
        newest = await describe_workflow(client, workflow_id)
        if newest is not None:
            runs += await _runs_of_workflow(client, workflow_id, newest.run_id)
        elif workflow_id == saga_id:
            # Temporal has deleted the saga's own history, so its record takes that place.
            closed = await read_closed(client, saga_id)
            if closed is not None:
                runs.append(list(closed.steps))
    return runs


async def _runs_of_workflow(client: Client, workflow_id: str, newest_run_id: str) -> list[list[RecordedStep]]:
    """The steps of each run of one workflow, oldest first."""
    newest = await client.get_workflow_handle(workflow_id, run_id=newest_run_id).fetch_history()
    # Temporal's list lags. But a history names the runs from whose resets it descends.
    bases = [event.workflow_task_failed_event_attributes.base_run_id for event in reversed(newest.events)]
    listed = await _listed_runs(client, workflow_id)
    unlisted = [run_id for run_id in bases if run_id and run_id not in listed]
    earlier = [run_id for run_id in dict.fromkeys([*unlisted, *listed]) if run_id != newest_run_id]

    handles = [client.get_workflow_handle(workflow_id, run_id=run_id) for run_id in reversed(earlier)]
    # A base may have expired.
    histories = [await if_found(handle.fetch_history()) for handle in handles]
    return [await recorded_steps(history.events, client.data_converter) for history in (*histories, newest) if history]


async def _listed_runs(client: Client, workflow_id: str) -> list[str]:
    """The run ids that visibility lists; none on Temporal's time-skipping test server, which can't list."""
    try:
        return [run.run_id async for run in client.list_workflows(f"WorkflowId = {quoted(workflow_id)}")]
    except RPCError as error:
        if error.status is RPCStatusCode.UNIMPLEMENTED:
            return []
        raise


# Whether a saga still holds its locks, from the state of its workflows; needs no worker.


async def holds_locks(client: Client, workflow_id: str) -> bool:
    """Whether a workflow, or one that continues it, may still undo a step. Undecided residuals count.

    A saga that waits for a lock asks this about the holder, and releases the lock if the answer is no.
    """
    saga_id = saga_id_of(workflow_id)
    holder = await describe_workflow(client, workflow_id)
    if holder is not None and _state(holder) in _FINAL:
        # This saga has nothing left to undo. But an earlier saga with the same id may have left residuals.
        residuals = await describe_workflow(client, f"{RESIDUALS}{saga_id}")
        return residuals is not None and residuals.status is WorkflowExecutionStatus.RUNNING
    if holder is not None and holder.status is WorkflowExecutionStatus.RUNNING:
        return True

    last = await _last_successor(client, saga_id, holder)
    if last is None or _state(last) in _FINAL:
        return False
    if last.status is WorkflowExecutionStatus.RUNNING:
        return True
    awaits_recovery = last.status in _CUT_OFF or _state(last) in UNFINISHED
    if not awaits_recovery:
        return False
    # A saga that was cut off before its first call has nothing to undo, so nobody has to wait for its recovery.
    return bool(await all_steps(client, saga_id))


async def _last_successor(
    client: Client, saga_id: str, first: WorkflowExecutionDescription | None
) -> WorkflowExecutionDescription | None:
    """The workflow that has last taken a saga over from ``first``: its recovery or residuals, or else ``first``."""
    last = first
    # A workflow starts its successor before it completes, so checking them in this order misses none.
    for prefix in (RECOVER, RESIDUALS):
        successor = await describe_workflow(client, f"{prefix}{saga_id}")
        if successor is None:
            continue
        closed = successor.close_time
        is_of_earlier_saga = last is not None and closed is not None and closed < last.start_time
        if not is_of_earlier_saga:
            last = successor
    return last


def _state(execution: WorkflowExecutionDescription) -> str | None:
    """The saga's state as a workflow has last published it; None if it publishes no search attributes."""
    return execution.typed_search_attributes.get(SAGA_STATE)


# The stored record of a closed saga, for use after Temporal has deleted its history.


class ClosedSaga(FrozenModel):
    """A saga's state when one of its workflows closed, with all that its undos need. Read-only steps are omitted."""

    id: str
    state: SagaState
    cause: RollbackCause | None = None
    failed_tool: str | None = Field(default=None, description="The tool whose call caused the rollback.")
    residuals: tuple[Residual, ...] = ()
    replacements: tuple[ReplacedCall, ...] = Field(default=(), exclude_if=not_)
    steps: tuple[RecordedStep, ...] = Field(description="Empty only if some are ``repeated``.")
    started: datetime
    decided: datetime = Field(description="When it entered its state; of two closings, the later one is true.")
    task_queue: str = Field(default="", description="Set when it is written: a replay does not know its queue.")
    options: SagaOptions = SagaOptions()
    request: str = Field(default="", exclude_if=not_, description="The digest of a keyed request, or of a batch line.")
    answer: JsonObject = Field(default={}, exclude_if=not_, description="What a repeat of that request gets.")
    repeated: tuple[RecordedStep, ...] = Field(default=(), exclude_if=not_, description="Done before: never undone.")
    thread: str = Field(default="", exclude_if=not_, description="The thread or the conversation in which it ran.")
    build: str = Field(default="", exclude_if=not_, description="That of its worker; set when it is written.")
    four_eyes: bool = Field(default=False, exclude_if=not_, description="That of its policy.")

    @property
    def principal(self) -> Principal:
        """The principal on whose behalf the saga ran."""
        return self.first_call.principal

    @property
    def first_call(self) -> StepContext:
        """The context of its first step, which names its execution and its users."""
        return (self.steps or self.repeated)[0].call

    @property
    def only_repeats(self) -> bool:
        """Whether it has got an earlier result through ``once_per``, and has no effect of its own."""
        return bool(self.repeated) and not any(step.in_effect for step in self.steps)


class ClosedSagaStore(Interceptor, ABC):
    """The interface of the store of closed sagas. It is an interceptor only so that a client can carry it."""

    @abstractmethod
    async def find(self, client: Client, saga_id: str, execution: str | None = None) -> ClosedSaga | None:
        """Return the record of ``execution``, or by default the newest unexpired one; None if there is none."""

    @abstractmethod
    async def ids_with_execution(self, execution: str) -> set[str]:
        """Return the ids of the sagas that have a record of this execution."""

    @abstractmethod
    async def ids_with_digests(self, digests: Collection[str]) -> set[str]:
        """Return the saga ids with these digests, also if their records are gone. It reads all ids in the audit log."""

    @abstractmethod
    async def revocable_ids(self, task_queues: Collection[str]) -> set[str]:
        """Return the ids of the committed and kept sagas of all tenants on these task queues, or on any if empty."""

    @abstractmethod
    async def why_gone(self, saga_id: str) -> str | None:
        """Why a saga that the audit log knows has no record; None if the log does not know it."""

    @abstractmethod
    async def delete_expired(self) -> None:
        """Delete some of the records whose retention has ended."""


def closed_sagas_of(client: Client) -> ClosedSagaStore | None:
    """Return a client's store of closed sagas, or None if it has no audit log."""
    # ``active_config`` includes what plugins have added.
    interceptors = client.config(active_config=True)["interceptors"]
    return next((carrier for carrier in interceptors if isinstance(carrier, ClosedSagaStore)), None)


async def read_closed(client: Client, saga_id: str, execution: str | None = None) -> ClosedSaga | None:
    """A saga's record, by default its newest execution's. Raises ``AuditError`` if it was edited, or is unavailable."""
    records = closed_sagas_of(client)
    return await records.find(client, saga_id, execution) if records else None


async def read_closed_since(client: Client, saga_id: str, execution: str, run_id: str) -> ClosedSaga | None:
    """The record of an execution, if it has closed since one of its runs began. Raises as ``read_closed``.

    An operator may reset a saga that has closed. That record is older than the new run, and says nothing about it.
    """
    closed = await read_closed(client, saga_id, execution)
    is_first_run = execution_of(run_id) == execution
    if closed is None or is_first_run:
        return closed
    async for event in client.get_workflow_handle(saga_id, run_id=run_id).fetch_history_events():
        # A reset fails the workflow task at which the new run begins.
        if event.workflow_task_failed_event_attributes.new_run_id == run_id:
            return closed if event.event_time.ToDatetime(UTC) < closed.decided else None
    return None


async def why_gone(client: Client, saga_id: str) -> str | None:
    """Return why a saga has neither a history nor a record any more, or None if it never existed."""
    records = closed_sagas_of(client)
    return await records.why_gone(saga_id) if records else None
