"""Describes the runs of a saga's own workflow, and reads the record that outlasts them.

A workflow id may be used again, for a new saga. The execution id tells such uses apart.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Collection
from contextlib import suppress
from datetime import UTC, datetime
from operator import not_
from typing import NamedTuple

from pydantic import Field
from temporalio.api.history.v1 import WorkflowExecutionStartedEventAttributes
from temporalio.client import Client, Interceptor, WorkflowExecutionDescription
from temporalio.exceptions import TemporalError

from countermand.saga.history.temporal_queries import SAGA_STATE, if_found, read_start_input
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.ids import OPTIONS, SAGA_RUN, execution_of, first_later_segment
from countermand.saga.model.reports import LASTING, ReplacedCall, Residual, RollbackCause, SagaState
from countermand.saga.model.tool_options import MoneyMove
from countermand.saga.model.types import (
    FrozenModel,
    JsonObject,
    Principal,
    SagaOptions,
    StepContext,
)

APPLICATION_SAGA = "ApplicationSaga"

APPLICATION_WORKFLOWS = {APPLICATION_SAGA, "GraphTurn"}
"""The workflows of graphs and blocks. Each of their calls brings a description of its tool."""


_CLOSES_WITHIN = 3.0
"""Seconds to wait for a committed saga's workflow to close. With a worker, it waits at most 2 s for the audit log."""


async def read_execution(client: Client, workflow_id: str, run_id: str | None = None) -> str | None:
    """The execution that a run belongs to, by default the newest run; None if there is no such run."""
    start = await if_found(read_start(client, workflow_id, run_id))
    if start is None:
        return None
    parent_id = start.parent_workflow_execution.workflow_id
    return first_later_segment(workflow_id, start.original_execution_run_id, parent_id).saga.execution


async def read_start(
    client: Client, workflow_id: str, run_id: str | None = None
) -> WorkflowExecutionStartedEventAttributes:
    """How a run has started, by default the newest run. Raises ``RPCError`` if there is no such run."""
    handle = client.get_workflow_handle(workflow_id, run_id=run_id)
    start = (await anext(handle.fetch_history_events(page_size=1))).workflow_execution_started_event_attributes
    if run_id is None and start.attempt > 1 and (committed := await _committed_attempt(await handle.describe())):
        return await read_start(client, workflow_id, committed)
    return start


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
    has_committed = run.typed_search_attributes.get(SAGA_STATE) in LASTING
    return run.workflow_type == APPLICATION_SAGA and has_committed and run.close_time is None


async def inherited_options(
    client: Client, origin: WorkflowExecutionDescription | ClosedSaga | None, options: SagaOptions
) -> SagaOptions:
    """The options for a saga's later segments: these, with some of those of its own run or its record."""
    if origin is None:
        return options
    if isinstance(origin, ClosedSaga):
        own = origin.options
    elif origin.workflow_type in APPLICATION_WORKFLOWS:
        start = await read_start_input(client, origin.id, JsonObject, run_id=origin.run_id)
        own = SagaOptions.model_validate(start.get("options", {}))
    else:
        # A user's workflow passes its options in its code, not in its input.
        own = await origin.memo_value(OPTIONS, SagaOptions(), type_hint=SagaOptions)
    return options.model_copy(update={"approver": own.approver, "heal_for": own.heal_for, "visibility": own.visibility})


# The stored record of a closed saga, for use after Temporal has deleted its history.


class FailedCall(NamedTuple):
    """A call that has failed, whether or not its saga has then."""

    tool: str
    step_no: int
    message: str


class MoneyDeclaration(NamedTuple):
    """What a tool does with money, and the field of its result that has the amount."""

    move: MoneyMove
    field: str


class ClosedSaga(FrozenModel):
    """A saga's state when one of its workflows closed, with all that its undos need. Read-only steps are omitted."""

    id: str
    state: SagaState
    cause: RollbackCause | None = None
    failed_tool: str | None = Field(default=None, description="The tool whose call caused the rollback.")
    residuals: tuple[Residual, ...] = ()
    replacements: tuple[ReplacedCall, ...] = Field(default=(), exclude_if=not_)
    steps: tuple[RecordedStep, ...] = Field(description="Empty only if some are ``repeated``, or it ``is_empty``.")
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
    is_resumed: bool = Field(default=False, exclude_if=not_, description="Written by the run that has resumed it.")
    said: str = Field(default="", exclude_if=not_, description="The words of its request, if it is a served graph's.")
    failed_calls: tuple[FailedCall, ...] = Field(default=(), exclude_if=not_)
    money_tools: dict[str, MoneyDeclaration | None] = Field(
        default={}, exclude_if=not_, description="By its steps' tools; set when it is written."
    )
    origin: StepContext | None = Field(default=None, exclude_if=not_, description="In place of a first step.")

    @property
    def is_empty(self) -> bool:
        """Whether it has left nothing, and has a record only so that a search finds its request."""
        return self.origin is not None

    @property
    def principal(self) -> Principal:
        """The principal on whose behalf the saga ran."""
        return self.first_call.principal

    @property
    def first_call(self) -> StepContext:
        """The context of its first step, which names its execution and its users."""
        return self.origin or (self.steps or self.repeated)[0].call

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

    @abstractmethod
    async def index_words(self, client: Client) -> object:
        """Index the words and the facts of all new records, and return its key. A cancellation loses little."""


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

    A saga that has closed may be reset or resumed. That record is older than the new run, and says nothing about it.
    """
    closed = await read_closed(client, saga_id, execution)
    is_first_run = execution_of(run_id) == execution
    if closed is None or is_first_run:
        return closed
    async for event in client.get_workflow_handle(saga_id, run_id=run_id).fetch_history_events():
        # A reset fails the workflow task at which the new run begins.
        was_reset_here = event.workflow_task_failed_event_attributes.new_run_id == run_id
        if was_reset_here or event.workflow_execution_started_event_attributes.original_execution_run_id == run_id:
            return closed if event.event_time.ToDatetime(UTC) < closed.decided else None
    return None


async def why_gone(client: Client, saga_id: str) -> str | None:
    """Return why a saga has neither a history nor a record any more, or None if it never existed."""
    records = closed_sagas_of(client)
    return await records.why_gone(saga_id) if records else None
