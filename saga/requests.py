"""Once per request: an idempotency key names a saga, so that a repeated request finds the saga of the first.

The ids of a request's sagas are derived from its key, and numbered: Temporal starts a workflow id only once, and after
a complete rollback the request may be tried again under the next number. When Temporal has deleted a history, the
saga's record takes its place.
"""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from typing import NamedTuple

from temporalio.client import Client
from temporalio.exceptions import WorkflowAlreadyStartedError

from countermand.saga.audit.entries import digest
from countermand.saga.history.runs import describe_workflow, read_closed, why_gone
from countermand.saga.model.errors import IdempotencyError
from countermand.saga.model.ids import REQUEST
from countermand.saga.model.reports import CauseKind, SagaState
from countermand.saga.model.types import Principal
from countermand.saga.recovery.sagas import read_state
from countermand.saga.recovery.undo_saga import revocation

_LONGEST_KEY = 255


@dataclass(frozen=True)
class Request:
    """A request with an idempotency key. Raises ``ValueError`` if the key is invalid.

    Attributes:
        application: The application's task queue. Each application and each principal has its own keys.
        content: The digest of what is asked for.
    """

    key: str
    application: str
    principal: Principal
    content: str

    def __post_init__(self) -> None:
        check_key(self.key)

    @property
    def name(self) -> str:
        """The prefix of the ids of the request's sagas. It does not reveal the key."""
        return f"{REQUEST}{digest([self.application, self.principal.tenant, self.principal.user, self.key])[-32:]}-"

    def check_repeats(self, content: str) -> None:
        """Raise ``IdempotencyError`` if ``content``, the digest of the first request with this key, differs."""
        # The record of a saga that was terminated is written by its recovery, which does not know the request.
        if content not in {"", self.content}:
            raise IdempotencyError(self.key)


class Attempt(NamedTuple):
    """The saga of a request, and whether this delivery of the request has started it."""

    saga_id: str
    is_new: bool


def next_attempt(saga_id: str) -> str:
    """The id of the saga that tries a request again after this one was rolled back."""
    name, _, number = saga_id.rpartition("-")
    return f"{name}-{int(number) + 1}"


def check_key(key: object) -> str:
    """Validate an idempotency key and return it. Raises ``ValueError``."""
    if not (isinstance(key, str) and 0 < len(key) <= _LONGEST_KEY):
        raise ValueError(f"idempotency_key is {key!r:.80}: pass a text of 1 to {_LONGEST_KEY} characters")
    return key


async def start_once(
    client: Client, request: Request, start: Callable[[str, Mapping[str, str]], Awaitable[object]]
) -> Attempt:
    """Start the saga of a request, unless it has one that is open, has committed, or has left something in effect.

    Args:
        client: Connected with ``CountermandPlugin``.
        request: The request.
        start: Starts a workflow with this id and memo. It must raise ``WorkflowAlreadyStartedError`` if the id is or
            was in use.

    Raises:
        IdempotencyError: The key was used for another request.
    """
    for saga_id in (f"{request.name}{number}" for number in count(1)):
        if closed := await read_closed(client, saga_id):
            request.check_repeats(closed.request)
            state, revoked = closed.state, closed.cause is not None and closed.cause.kind is CauseKind.REVOKED
        else:
            state, revoked = None, False
            # The audit log outlasts the records, so that a later attempt is found behind one that has expired.
            if not await why_gone(client, saga_id):
                with suppress(WorkflowAlreadyStartedError):
                    await start(saga_id, {REQUEST: request.content})
                    return Attempt(saga_id, is_new=True)
        if execution := await describe_workflow(client, saga_id):
            request.check_repeats(await execution.memo_value(REQUEST, ""))
            state = await read_state(client, saga_id) or state or SagaState.OPEN
        # What a person has revoked must not come back with the next delivery.
        if state not in {None, SagaState.COMPENSATED} or revoked or await revocation(client, saga_id):
            return Attempt(saga_id, is_new=False)
    raise AssertionError
