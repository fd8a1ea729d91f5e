"""Calls and undos that finish later: what a tool returns, and the completion that ends the wait."""

from datetime import datetime, timedelta
from typing import Annotated, Literal, Self

from pydantic import AwareDatetime, Field, model_validator

from countermand.saga.model.errors import ToolError
from countermand.saga.model.idempotency_keys import ParsedKey, original_key, parse_key
from countermand.saga.model.masking import Masked
from countermand.saga.model.reports import PendingStep
from countermand.saga.model.serialization import EXACT_VALUE, canonical, violation
from countermand.saga.model.sizes import SINGLE_VALUE_BYTES, json_bytes
from countermand.saga.model.types import ID_PATTERN, FrozenModel, JsonObject, StepContext, Text

COMPLETE = "countermand.complete"
"""The update that hands a ``ValidatedCompletion`` to the workflow that waits."""

_LONGEST_WAIT = timedelta(days=366)


class Pending(FrozenModel):
    """What a call, an undo or a probe returns while the provider has accepted the request, but not finished it.

    Attributes:
        reference: The provider's id of the request. Probe and undo can ask for it, as ``reference``; an undo gets its
            own as ``undo_reference``.
        deadline: When to give up, or after how long. It changes only if a later answer has another reference.
        message: What is awaited, for the user.
        url: Where the user has to act.
        poll_after: The pause before the first check. Pauses double, up to a sixtieth of the whole wait.

    Example::

        Pending(reference="transfer-17", deadline=timedelta(days=3), message="the bank transfer")
    """

    reference: str = Field(min_length=1, max_length=500, coerce_numbers_to_str=True)
    deadline: Annotated[timedelta, Field(le=_LONGEST_WAIT)] | AwareDatetime
    message: Text = ""
    url: str | None = Field(default=None, pattern=r"^https?://[!-~]+$", max_length=4000)
    poll_after: timedelta = Field(default=timedelta(seconds=1), gt=timedelta(), le=_LONGEST_WAIT)

    def of_step(self, tool: str, call: StepContext, now: datetime, earlier: PendingStep | None) -> PendingStep:
        """Build the ``PendingStep`` for this answer, keeping ``earlier``'s deadline if key and reference match."""
        call = call.for_tool()
        if earlier is not None and earlier.key == call.key and earlier.reference == self.reference:
            # The same request is still pending. If each poll could move its deadline, the wait would never end.
            if not self.message:
                # A poll's response need not repeat the message and the URL that the user was given.
                return earlier.model_copy()
            return earlier.model_copy(update={"message": self.message, "url": self.url})

        time_left = self.deadline if isinstance(self.deadline, timedelta) else self.deadline - now
        time_left = max(timedelta(), min(time_left, _LONGEST_WAIT))
        return PendingStep(
            step_no=call.step_no,
            tool=tool,
            key=call.key,
            # Only an undo has a key that differs from its step's.
            undo=call.key != call.step_key,
            deadline=now + time_left,
            **self.model_dump(exclude={"deadline"}),
        )


class Failed(FrozenModel):
    """What a probe or an undo returns if a pending request has failed permanently, without an effect.

    Attributes:
        reason: The explanation for the report; it must not be empty.
    """

    reason: Text = Field(min_length=1)


class StillPending(ToolError):
    """Raised to pass a tool's ``Pending`` to its activity, so that no code can mistake it for a result."""

    def __init__(self, pending: Pending) -> None:
        super().__init__(f"{pending.reference} is pending")
        self.pending = pending


class Queued(FrozenModel):
    """What the caller of a tool with ``outbox=True`` gets in place of a result.

    Attributes:
        status: Always ``queued``.
        note: Tells the model that the call runs at the commit.
    """

    status: Literal["queued"] = "queued"
    note: str = "Not done yet: it runs when this transaction commits, or never. Do not call it again."


class StepCompletion(FrozenModel):
    """A report that a pending call or undo has finished or changed.

    Attributes:
        key: The idempotency key that the call or the undo was given.
        status: ``done``, ``failed`` (for good, without an effect), or ``changed``: only a hint to check now.
        result: The result of a call that is done. Wrap anything but a JSON object as ``{"result": value}``.
        reason: Why it failed.
        reference: If given, it must be that of the ``Pending``.
        by: Who reports it, for the audit log.
        signature: Set by ``complete`` if it is given a signer.
        saga_id: Set by ``complete``. Pass it only for a saga that runs with ``SagaOptions(visibility=False)``.
    """

    key: str = Field(max_length=1200)
    status: Literal["done", "failed", "changed"]
    result: JsonObject | None = None
    reason: Annotated[Masked, Field(max_length=1000)] = ""
    reference: str | None = Field(default=None, max_length=500)
    by: str = Field(default="callback", pattern=ID_PATTERN)
    signature: str = ""
    saga_id: str = Field(default="", max_length=1000)

    @model_validator(mode="after")
    def _check(self) -> Self:
        step_of(self)
        has_result = self.result is not None
        needs_result = self.status == "done" and not self.undo
        if has_result != needs_result:
            raise ValueError("a call that is done needs its result; the other statuses and undos take no result")
        if problem := violation([self.key, self.saga_id, self.reason, self.reference]):
            raise ValueError(problem)
        # That field names Python types to rebuild, which a report from outside must not choose.
        has_exact_value = EXACT_VALUE in (self.result or {})
        if has_exact_value or json_bytes(self.result) > SINGLE_VALUE_BYTES:
            raise ValueError(f"a result has at most {SINGLE_VALUE_BYTES:,} bytes, and no field {EXACT_VALUE}")
        return self

    @property
    def undo(self) -> bool:
        """Whether the completion is about the step's undo."""
        return original_key(self.key) != step_of(self).call_key

    @property
    def failure(self) -> str:
        """Why the call or the undo failed; empty unless it did."""
        if self.status != "failed":
            return ""
        return self.reason or "the provider reports that it failed"

    def signed_content(self) -> bytes:
        """Return the bytes to sign: the canonical JSON of all fields except the signature."""
        return canonical(self.model_dump(mode="json", exclude={"signature"}))


class ValidatedCompletion(FrozenModel):
    """A completion, and its result as the tool's model has validated it."""

    completion: StepCompletion
    result: JsonObject | None = None


def step_of(completion: StepCompletion) -> ParsedKey:
    """The step that a completion is about. Raises ``ValueError`` if its key names none."""
    key = parse_key(original_key(completion.key))
    if key is None:
        raise ValueError(f"{completion.key!r} is not the whole key of a step: 'countermand saga show' lists it")
    return key
