"""Once per request: an idempotency key names a saga, so that a repeated request finds the saga of the first.

The ids of a request's sagas are derived from its key, and numbered: Temporal starts a workflow id only once, and after
a complete rollback the request may be tried again under the next number. When Temporal has deleted a history, the
saga's record takes its place::

    delivery 1    starts request/ab12-1, which is rolled back completely
    delivery 2    finds that, and starts request/ab12-2, which commits
    delivery 3    finds both, and gets the result of request/ab12-2
"""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from temporalio.client import Client
from temporalio.exceptions import WorkflowAlreadyStartedError

from countermand.saga.audit.entries import digest
from countermand.saga.history.runs import ClosedSaga, describe_workflow, read_closed, why_gone
from countermand.saga.history.segments import read_state
from countermand.saga.model.errors import CountermandError, IdempotencyError
from countermand.saga.model.ids import REQUEST
from countermand.saga.model.reports import CauseKind, SagaState
from countermand.saga.model.types import Principal
from countermand.saga.recovery.revoking import revocation

_LONGEST_KEY = 255


@dataclass(frozen=True)
class IdempotentRequest:
    """A request with an idempotency key. Raises ``ValueError`` if the key is invalid.

    Attributes:
        application: The application's task queue. Each application and each principal has its own keys.
        content: The digest of what is asked for.
        sender: If the principal names no user, the digest of what else tells users apart.
    """

    key: str
    application: str
    principal: Principal
    content: str
    sender: str = ""

    def __post_init__(self) -> None:
        check_key(self.key)

    @property
    def name(self) -> str:
        """The prefix of the ids of the request's sagas. It does not reveal the key."""
        scoped_key = digest([self.application, self.principal.tenant, self.principal.user, self.key])
        return f"{REQUEST}{scoped_key[-32:]}-"

    @property
    def fingerprint(self) -> str:
        """What a saga keeps of its request, to compare later deliveries with."""
        return self.content + self.sender

    def check_repeats(self, first: str) -> None:
        """Raise ``IdempotencyError`` if ``first``, the fingerprint of the first request with this key, differs."""
        # The record of a terminated saga is written by its recovery, which does not know the request. 0.6 has stored no
        # sender.
        if first not in {"", self.content, self.fingerprint}:
            raise IdempotencyError(self.key)


class SagaStartResult(NamedTuple):
    """The saga of a request, and whether this delivery of the request has started it."""

    saga_id: str
    is_new: bool


def next_attempt(saga_id: str) -> str:
    """The id of the saga that tries a request again after this one was rolled back."""
    name, _, number = saga_id.rpartition("-")
    return f"{name}-{int(number) + 1}"


def check_key(key: object) -> str:
    """Validate an idempotency key and return it. Raises ``ValueError``."""
    if not isinstance(key, str) or not 0 < len(key) <= _LONGEST_KEY:
        raise ValueError(f"idempotency_key is {key!r:.80}: pass a text of 1 to {_LONGEST_KEY} characters")
    return key


async def start_once(
    client: Client, request: IdempotentRequest, start: Callable[[str, Mapping[str, str]], Awaitable[object]]
) -> SagaStartResult:
    """Start the saga of a request, unless it has a saga that is open, has committed, or has left an effect.

    Args:
        client: Connected with ``CountermandPlugin``.
        request: The request.
        start: Starts a workflow with this id and memo. It must raise ``WorkflowAlreadyStartedError`` if the id is or
            was in use.

    Raises:
        IdempotencyError: The key was used for another request.
    """
    saga_id = f"{request.name}1"
    while True:
        closed = await read_closed(client, saga_id)
        if closed is not None:
            request.check_repeats(closed.request)
        # ``why_gone`` asks the audit log, which outlasts the records. Say the record of attempt 1 has expired, and
        # attempt 2 has committed. If the id of attempt 1 were used again, the request would be carried out twice.
        elif not await why_gone(client, saga_id):
            with suppress(WorkflowAlreadyStartedError):
                await start(saga_id, {REQUEST: request.fingerprint})
                return SagaStartResult(saga_id, is_new=True)
        else:
            await _check_not_erased(client, request)

        if await _still_counts(client, request, saga_id, closed):
            return SagaStartResult(saga_id, is_new=False)
        saga_id = next_attempt(saga_id)


async def _check_not_erased(client: Client, request: IdempotentRequest) -> None:
    """Raise ``CountermandError`` if a request has had its effect, and its user's data was erased since."""
    from countermand.saga.records.store import records_of  # noqa: PLC0415 - SQLAlchemy would slow every import

    if erased := await records_of(client).erased_sagas(request.name):
        raise CountermandError(
            f"the request was not repeated: its saga {erased[0]} has run, and was erased with its user's data"
        )


async def _still_counts(client: Client, request: IdempotentRequest, saga_id: str, closed: ClosedSaga | None) -> bool:
    """Whether an earlier saga of a request answers this delivery too. Not if it was rolled back, or has expired.

    Raises:
        IdempotencyError: That saga was started for another request with the same key.
    """
    state = closed.state if closed else None
    workflow = await describe_workflow(client, saga_id)
    if workflow is not None:
        request.check_repeats(await workflow.memo_value(REQUEST, ""))
        # A workflow is more recent than the record. One that has published no state yet counts as open.
        state = await read_state(client, saga_id) or state or SagaState.OPEN
    if state is not None and state != SagaState.COMPENSATED:
        return True

    # What a person has revoked must not come back with the next delivery.
    cause = closed.cause if closed else None
    if cause is not None and cause.kind is CauseKind.REVOKED:
        return True
    return bool(await revocation(client, saga_id))
