"""The append-only ledger: one row per actual effect. Tests check results against it."""

from typing import Literal

from pydantic import BaseModel, ConfigDict
from sqlalchemy import DDL, Index, Select, event, select, text
from sqlalchemy.orm import Mapped, Session, mapped_column

from order_desk.world.database import Base

Direction = Literal["do", "undo"]

_KEEP_KEYS = ("payments", "inventory", "cloud", "dns", "mail")


class LedgerRow(Base, kw_only=True):
    """One effect. Rows for automatic changes by the provider (a refund that failed later) have no key.

    The demo's own providers keep their keys forever. On the wires of real ones, a key can have several effects, which
    tests must be able to see.
    """

    __tablename__ = "ledger"
    __table_args__ = (
        Index("one_effect_per_key", "provider", "key", unique=True, sqlite_where=text(f"provider IN {_KEEP_KEYS}")),
    )

    seq: Mapped[int] = mapped_column(primary_key=True, autoincrement=True, init=False)
    at: Mapped[float]
    provider: Mapped[str]
    operation: Mapped[str]
    kind: Mapped[str]
    id: Mapped[str]
    key: Mapped[str | None]
    direction: Mapped[str]
    amount: Mapped[int | None] = mapped_column(default=None)
    currency: Mapped[str | None] = mapped_column(default=None)


for _action in ("UPDATE", "DELETE"):
    event.listen(
        LedgerRow.__table__,
        "after_create",
        DDL(
            f"CREATE TRIGGER ledger_forbids_{_action.lower()} BEFORE {_action} ON ledger "
            "BEGIN SELECT RAISE(ABORT, 'the ledger is append-only'); END"
        ),
    )


class LedgerEntry(BaseModel):
    """A ledger row in the API. ``at`` is in seconds since the epoch, ``amount`` in minor units."""

    model_config = ConfigDict(frozen=True, from_attributes=True)

    seq: int
    at: float
    provider: str
    operation: str
    kind: str
    id: str
    key: str | None
    direction: Direction
    amount: int | None
    currency: str | None


class ActiveEffect(BaseModel):
    """An effect still in effect. Payments have the ``amount`` held or charged (minor units) and its ``currency``."""

    model_config = ConfigDict(frozen=True)

    provider: str
    kind: str
    id: str
    key: str
    amount: int | None = None
    currency: str | None = None


def effect_of(session: Session, provider: str, key: str) -> LedgerRow | None:
    """The effect of the call with this key, or None."""
    return session.scalar(_with_key(provider, key))


def entries(session: Session) -> list[LedgerEntry]:
    """The whole ledger, oldest first."""
    return [LedgerEntry.model_validate(row) for row in session.scalars(select(LedgerRow).order_by(LedgerRow.seq))]


def _with_key(provider: str, key: str) -> Select[LedgerRow]:
    return select(LedgerRow).where(LedgerRow.provider == provider, LedgerRow.key == key)
