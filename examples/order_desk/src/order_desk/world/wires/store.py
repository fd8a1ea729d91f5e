"""The simulated providers' objects, stored as the JSON that their interfaces return."""

import hashlib

from pydantic import BaseModel
from sqlalchemy import select
from sqlalchemy.orm import Mapped, Session, mapped_column

from order_desk.world.database import Base
from order_desk.world.ledger import ActiveEffect, LedgerRow
from order_desk.world.operations import Call


class StoredObject(BaseModel):
    """An object of a provider; its class names its kind."""

    id: str


class ObjectRow(Base, kw_only=True):
    """One object."""

    __tablename__ = "wire_objects"

    seq: Mapped[int] = mapped_column(primary_key=True, autoincrement=True, init=False)
    id: Mapped[str] = mapped_column(index=True)
    kind: Mapped[str] = mapped_column(index=True)
    created_at: Mapped[float]
    content: Mapped[str]


class StripeKeyRow(Base, kw_only=True):
    """A used idempotency key of Stripe, and its response. Here, because tables must exist before the first request."""

    __tablename__ = "stripe_keys"

    key: Mapped[str] = mapped_column(primary_key=True)
    fingerprint: Mapped[str]
    created_at: Mapped[float]
    status: Mapped[int]
    content: Mapped[str]


class Store:
    """The objects within one call.

    Args:
        call: The call; its transaction covers all changes.
        stale_s: Reads omit what was created in the last seconds.
    """

    def __init__(self, call: Call, stale_s: float = 0) -> None:
        self.call = call
        self._latest = call.now - stale_s if stale_s else float("inf")

    def new_id(self, prefix: str, separator: str = "_") -> str:
        """An id for a new resource. A key that is used again after it expired makes another one."""
        seed = f"{self.call.operation} {self.call.key} {self.call.now}"
        return f"{prefix}{separator}{hashlib.sha256(seed.encode()).hexdigest()[:17]}"

    def find[ObjectT: StoredObject](self, model: type[ObjectT], identity: str) -> ObjectT | None:
        """The object with this id."""
        row = self._row(model, identity)
        return model.model_validate_json(row.content) if row and row.created_at <= self._latest else None

    def put(self, stored: StoredObject) -> None:
        """Create or replace an object."""
        row = self._row(type(stored), stored.id)
        if row is None:
            row = ObjectRow(id=stored.id, kind=type(stored).__name__, created_at=self.call.now, content="")
            self.call.session.add(row)
        row.content = stored.model_dump_json()

    def delete(self, stored: StoredObject) -> None:
        """Delete an object."""
        if row := self._row(type(stored), stored.id):
            self.call.session.delete(row)

    def all[ObjectT: StoredObject](self, model: type[ObjectT]) -> list[ObjectT]:
        """All objects of a kind, newest first."""
        query = select(ObjectRow).where(ObjectRow.kind == model.__name__, ObjectRow.created_at <= self._latest)
        rows = self.call.session.scalars(query.order_by(ObjectRow.seq.desc()))
        return [model.model_validate_json(row.content) for row in rows]

    def _row(self, model: type[StoredObject], identity: str) -> ObjectRow | None:
        query = select(ObjectRow).where(ObjectRow.kind == model.__name__, ObjectRow.id == identity)
        return self.call.session.scalar(query)


def active_effects(session: Session, providers: tuple[str, ...]) -> list[ActiveEffect]:
    """What the ledger shows as done and not undone.

    An effect of another kind on the same resource takes over the earlier one, as a charge does with a hold.
    """
    done: dict[tuple[str, str], list[LedgerRow]] = {}
    for row in session.scalars(select(LedgerRow).where(LedgerRow.provider.in_(providers)).order_by(LedgerRow.seq)):
        effects = done.setdefault((row.provider, row.id), [])
        if effects and (row.direction == "undo" or effects[-1].kind != row.kind):
            effects.pop()
        if row.direction == "do":
            effects.append(row)
    return [
        ActiveEffect(
            provider=row.provider,
            kind=row.kind,
            id=row.id,
            key=row.key or "",
            amount=row.amount,
            currency=row.currency,
        )
        for effects in done.values()
        for row in effects[-1:]
    ]
