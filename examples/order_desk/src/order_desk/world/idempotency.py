"""Idempotency keys as documented for Stripe's API v1, and tombstones that block late calls.

Source of the rules: https://docs.stripe.com/api/idempotent_requests. Keys are scoped per provider. They never
expire (Stripe keeps them for at least 24 hours), because an undo may come days after its forward call.

In addition to Stripe's rules, an undo that names the forward call by its key leaves a tombstone for that key: a forward
call that arrives later, or is still in progress, is refused permanently. Only a successful undo stores its response, so
a failed one can be retried with the same key.
"""

import hashlib
import json

from pydantic import BaseModel, Field, JsonValue
from sqlalchemy.orm import Mapped, mapped_column

from order_desk.world.database import Base
from order_desk.world.errors import ApiError
from order_desk.world.ledger import effect_of
from order_desk.world.models.common import ProbeRequest, ProbeResult, Undo, WireModel
from order_desk.world.operations import Call, Operation

RATE_LIMITED = 429
SERVER_ERROR = 500


class KeyRow(Base, kw_only=True):
    """A used key: the stored response of its call, and a tombstone (``buried_at``) once the call was undone."""

    __tablename__ = "keys"

    provider: Mapped[str] = mapped_column(primary_key=True)
    key: Mapped[str] = mapped_column(primary_key=True)
    fingerprint: Mapped[str | None] = mapped_column(default=None)
    status: Mapped[int | None] = mapped_column(default=None)
    content: Mapped[str | None] = mapped_column(default=None)
    buried_at: Mapped[float | None] = mapped_column(default=None)

    @property
    def response(self) -> RawResponse | None:
        """The stored response."""
        if self.status is None or self.content is None:
            return None
        return RawResponse(status=self.status, content=self.content, headers={"Idempotent-Replayed": "true"})


class RawResponse(WireModel):
    """A response: status, JSON text and extra headers."""

    status: int
    content: str
    headers: dict[str, str] = Field(default={})

    @property
    def success(self) -> bool:
        """Whether the status is 2xx."""
        return self.status < 300  # noqa: PLR2004 - the class of HTTP statuses


def success_response(model: BaseModel) -> RawResponse:
    """The response of a successful call."""
    return RawResponse(status=200, content=model.model_dump_json())


def error_response(error: ApiError) -> RawResponse:
    """The response for an error."""
    return RawResponse(status=error.status, content=error.body.model_dump_json())


def fingerprint(operation: Operation, body: BaseModel) -> str:
    """A hash of endpoint and parameters; calls with the same key must have the same fingerprint."""
    return hashlib.sha256(f"{operation.name} {body.model_dump_json()}".encode()).hexdigest()


def stored_response(call: Call, request_hash: str) -> RawResponse | None:
    """The stored response of an earlier call with this key, or None if the key is new.

    Raises:
        ApiError: The key was used with other parameters, or its call was undone.
    """
    known = _known(call, call.key)
    if known is None:
        return None
    if known.fingerprint not in (None, request_hash):
        raise key_reused(call.key)
    if known.buried_at is not None:
        raise ApiError(
            409,
            "key_tombstoned",
            f"The call with the key {call.key!r} was undone and can't be executed any more. Do not retry it.",
            type="idempotency_error",
        )
    return known.response


def store_response(call: Call, request_hash: str, body: BaseModel, *, true: RawResponse, given: RawResponse) -> None:
    """Store the response under the call's key.

    ``given`` is what the client received, ``true`` what it would have received without an injected fault. A 429 is
    never stored, nor is a failed undo that names the forward call by key: ``true`` is stored instead, if successful.
    """
    kept = given
    if is_named_undo(body) or given.status == RATE_LIMITED:
        kept = true
    if is_named_undo(body) and not kept.success:
        return
    call.session.add(
        KeyRow(provider=call.provider, key=call.key, fingerprint=request_hash, status=kept.status, content=kept.content)
    )


def is_named_undo(body: BaseModel) -> bool:
    """Whether a request undoes a call identified by its idempotency key."""
    return isinstance(body, Undo) and body.original_key is not None


def check_undo(call: Call, operation: Operation, body: BaseModel) -> None:
    """Refuse an undo of the wrong kind: its tombstone would hide an effect that still exists."""
    if isinstance(body, Undo) and body.original_key is not None:
        effect = effect_of(call.session, call.provider, body.original_key)
        if effect is not None and effect.operation not in operation.undoes:
            raise ApiError(
                400,
                "wrong_undo",
                f"original_key: this is the key of a {effect.operation} call; {operation.name} can undo only "
                f"{', '.join(operation.undoes)}.",
            )


def leave_tombstone(call: Call, body: BaseModel) -> None:
    """Leave a tombstone for the key that an undo names."""
    if not isinstance(body, Undo) or body.original_key is None:
        return
    known = _known(call, body.original_key)
    if known is None:
        call.session.add(KeyRow(provider=call.provider, key=body.original_key, buried_at=call.now))
    else:
        known.buried_at = known.buried_at or call.now


def probe(call: Call, body: ProbeRequest) -> ProbeResult:
    """Whether the call with this key landed, as far as the provider knows."""
    if (call.provider, body.key) in call.in_flight:
        return ProbeResult(status="unknown")
    known = _known(call, body.key)
    if known is None or known.buried_at is not None or known.response is None:
        return ProbeResult(status="not_landed")
    if known.response.success:
        result: JsonValue = json.loads(known.response.content)
        return ProbeResult(status="landed", result=result)
    if known.response.status >= SERVER_ERROR or effect_of(call.session, call.provider, body.key) is not None:
        return ProbeResult(status="unknown")
    return ProbeResult(status="not_landed")


def _known(call: Call, key: str) -> KeyRow | None:
    return call.session.get(KeyRow, (call.provider, key))


def key_reused(key: str) -> ApiError:
    """The error for a key reused with other parameters or at another endpoint."""
    return ApiError(
        400,
        "idempotency_key_reused",
        f"The key {key!r} was already used with other parameters or at another endpoint. Use a new key for a new call.",
        type="idempotency_error",
    )


def key_in_use(key: str) -> ApiError:
    """The error for a concurrent duplicate."""
    return ApiError(
        409,
        "idempotency_key_in_use",
        f"A call with the key {key!r} is still in progress. Retry in a moment.",
        type="idempotency_error",
    )
