"""Fault injection: which operation fails, how and when.

Faults are stored in the database and survive a restart, except those that a connection holds.
"""

import random
from http import HTTPStatus
from typing import Annotated, Literal

from pydantic import AfterValidator, Field
from sqlalchemy import ForeignKey, delete, literal, or_, select
from sqlalchemy.orm import Mapped, Session, mapped_column

from order_desk.world.database import Base
from order_desk.world.errors import ApiError, missing
from order_desk.world.idempotency import RATE_LIMITED, KeyRow, RawResponse, error_response
from order_desk.world.models.common import WireModel

_NEW_KEY_KINDS = ("lose", "kill")

WIRE_KINDS = ("hang", "drop", "reset", *_NEW_KEY_KINDS)
"""Kinds without a response."""

_OTHER_KINDS = (*WIRE_KINDS, "slow", "decline", "stale")


def _check_kind(kind: str) -> str:
    status = kind.removeprefix("http_")
    known = {str(code.value) for code in HTTPStatus if code >= HTTPStatus.BAD_REQUEST}
    if kind not in _OTHER_KINDS and (status == kind or status not in known):
        raise ValueError(
            f"{kind[:40]!r} is not a fault kind: use http_NNN (an error status), {', '.join(_OTHER_KINDS)}"
        )
    return kind


class FaultRequest(WireModel):
    """A fault to add.

    It fires from the ``nth`` matching call on (default: the first), at most ``times`` times (default: once if ``nth``
    is given, otherwise unlimited), and each time with the given ``probability``, drawn from ``seed``. ``before``: the
    call has no effect. ``after``: the call has its effect, but its response is replaced or lost. With a ``key``, only
    calls with that idempotency key match; ``*`` stands for any part that is not known in advance.
    ``stale``, for reads of the simulated wires: the response omits what was
    created in the last ``delay_s`` seconds.

    ``lose`` is a ``drop`` that spares the retries of an executed call, by their idempotency key. ``kill`` does the
    same, and first sends SIGKILL to the caller if that is a worker of the world's own embedded servers.
    """

    operation: str
    key: str | None = Field(default=None, max_length=255)
    kind: Annotated[str, AfterValidator(_check_kind)]
    effect: Literal["before", "after"] = "before"
    nth: int | None = Field(default=None, ge=1)
    times: int | None = Field(default=None, ge=1)
    probability: float = Field(default=1.0, gt=0, le=1)
    seed: int = 0
    delay_s: float = Field(default=1.0, ge=0, le=3600, description="Delay of a slow call, age of a stale read.")
    retry_after_s: int | None = Field(
        default=None, ge=0, description="Retry-After header of an http_NNN response; 1 for a 429."
    )


class Fault(FaultRequest):
    """An active fault. ``seen`` counts the matching calls, ``fired`` those that failed."""

    id: int
    seen: int
    fired: int

    def response(self) -> RawResponse:
        """The response that the fault returns."""
        status = 402 if self.operation.startswith(("payments.", "stripe.")) else 409
        if self.kind == "decline" and status == HTTPStatus.PAYMENT_REQUIRED:
            message = "The card was declined. Use another card."
            error = ApiError(402, "card_declined", message, type="card_error", decline_code="declined_by_fault")
        elif self.kind == "decline":
            error = ApiError(409, "declined_by_fault", "The provider has declined it.")
        else:
            status = int(self.kind.removeprefix("http_"))
            error = ApiError(status, "fault", f"{HTTPStatus(status).phrase}.", type="api_error")
        retry_after = self.retry_after_s
        if retry_after is None and status == RATE_LIMITED:
            retry_after = 1
        headers = {} if retry_after is None else {"Retry-After": str(retry_after)}
        return error_response(error).model_copy(update={"headers": headers})


class FaultRow(Base, kw_only=True):
    """An active fault."""

    __tablename__ = "faults"

    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=True, init=False)
    operation: Mapped[str] = mapped_column(index=True)
    key: Mapped[str | None]
    kind: Mapped[str]
    effect: Mapped[str]
    nth: Mapped[int | None]
    times: Mapped[int | None]
    probability: Mapped[float]
    seed: Mapped[int]
    delay_s: Mapped[float]
    retry_after_s: Mapped[int | None]
    seen: Mapped[int] = mapped_column(default=0)
    fired: Mapped[int] = mapped_column(default=0)


class HolderRow(Base, kw_only=True):
    """Names the connection that a fault ends with. A fault's id would not do: it is used again after a removal."""

    __tablename__ = "fault_holders"

    fault_id: Mapped[int] = mapped_column(ForeignKey(FaultRow.id, ondelete="CASCADE"), primary_key=True)
    holder: Mapped[str]


def add(session: Session, request: FaultRequest) -> Fault:
    """Add a fault."""
    row = FaultRow(**request.model_dump())
    session.add(row)
    session.flush()
    return Fault.model_validate(row)


def remove(session: Session, fault_id: int) -> None:
    """Remove a fault."""
    row = session.get(FaultRow, fault_id)
    if row is None:
        raise missing("fault", str(fault_id))
    session.delete(row)


def hold(session: Session, request: FaultRequest, holder: str) -> None:
    """Add a fault that ends with its holder."""
    session.add(HolderRow(fault_id=add(session, request).id, holder=holder))


def release(session: Session, holder: str | None = None) -> None:
    """Remove the faults of a holder; by default those of all holders."""
    held = select(HolderRow.fault_id)
    if holder is not None:
        held = held.where(HolderRow.holder == holder)
    session.execute(delete(FaultRow).where(FaultRow.id.in_(held)))


def listed(session: Session) -> list[Fault]:
    """All faults, oldest first."""
    return [Fault.model_validate(row) for row in session.scalars(select(FaultRow).order_by(FaultRow.id))]


def operations(session: Session) -> set[str]:
    """The operations that have a fault."""
    return set(session.scalars(select(FaultRow.operation)))


def due(session: Session, operation: str, key: str) -> Fault | None:
    """The fault that hits this call: the oldest one due. All matching faults count the call."""
    hit: FaultRow | None = None
    is_new_key = session.get(KeyRow, (operation.partition(".")[0], key)) is None
    matching = (
        FaultRow.operation == operation,
        or_(FaultRow.key.is_(None), literal(key).bool_op("GLOB")(FaultRow.key)),
        or_(FaultRow.kind.not_in(_NEW_KEY_KINDS), literal(is_new_key)),
    )
    for row in session.scalars(select(FaultRow).where(*matching).order_by(FaultRow.id)):
        row.seen += 1
        if hit is None and _is_due(row):
            row.fired += 1
            hit = row
    return Fault.model_validate(hit) if hit else None


def _is_due(row: FaultRow) -> bool:
    times = row.times or (1 if row.nth else None)
    if (times is not None and row.fired >= times) or row.seen < (row.nth or 1):
        return False
    # Seeded per call: the result does not depend on other calls or on a restart.
    return random.Random(f"{row.seed}:{row.seen}").random() < row.probability  # noqa: S311 - not a secret
