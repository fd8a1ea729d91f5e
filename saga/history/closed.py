"""A closed saga as its record has it, for when Temporal has deleted its history."""

from abc import ABC, abstractmethod
from datetime import datetime
from operator import not_

from pydantic import Field
from temporalio.client import Client, Interceptor

from countermand.saga.history.steps import RecordedStep
from countermand.saga.model.reports import Cause, Residual, SagaState
from countermand.saga.model.types import Frozen, JsonObject, Principal, SagaOptions


class ClosedSaga(Frozen):
    """How a workflow left a saga, with everything that its undos need. Reads are not kept."""

    id: str
    state: SagaState
    cause: Cause | None = None
    failed_tool: str | None = Field(default=None, description="The tool whose call caused the rollback.")
    residuals: tuple[Residual, ...] = ()
    steps: tuple[RecordedStep, ...] = Field(min_length=1)
    started: datetime
    decided: datetime = Field(description="When it entered its state; of two closings, the later one is true.")
    task_queue: str = Field(default="", description="Set when it is written: a replay does not know its queue.")
    options: SagaOptions = SagaOptions()
    request: str = Field(default="", exclude_if=not_, description="With an idempotency key, the digest of its input.")
    answer: JsonObject = Field(default={}, exclude_if=not_, description="What a repeat of that request gets.")
    repeated: tuple[RecordedStep, ...] = Field(default=(), exclude_if=not_, description="Done before: never undone.")

    @property
    def principal(self) -> Principal:
        """The principal on whose behalf the saga ran."""
        return self.steps[0].call.principal


class ClosedSagas(Interceptor, ABC):
    """Attaches the record to a client, as ``ToolsetInterceptor`` does tools. It intercepts no call."""

    @abstractmethod
    async def find(self, client: Client, saga_id: str, execution: str | None = None) -> ClosedSaga | None:
        """One execution of a saga until it is deleted, or the newest until it expires; the client decrypts it."""

    @abstractmethod
    async def why_gone(self, saga_id: str) -> str | None:
        """Why a saga that the audit log knows has no record; None if the log does not know it."""

    @abstractmethod
    async def delete_expired(self) -> None:
        """Delete some of the records whose retention has ended."""


def closed_sagas_of(client: Client) -> ClosedSagas | None:
    """The record that a client was connected with; None without an audit log."""
    interceptors = client.config(active_config=True)["interceptors"]
    return next((carrier for carrier in interceptors if isinstance(carrier, ClosedSagas)), None)


async def read_closed(client: Client, saga_id: str, execution: str | None = None) -> ClosedSaga | None:
    """A saga's record, by default its newest execution's. Raises ``AuditError`` if it was edited, or is unavailable."""
    records = closed_sagas_of(client)
    return await records.find(client, saga_id, execution) if records else None


async def why_gone(client: Client, saga_id: str) -> str | None:
    """Return why a saga has neither a history nor a record any more, or None if it never existed."""
    records = closed_sagas_of(client)
    return await records.why_gone(saga_id) if records else None
