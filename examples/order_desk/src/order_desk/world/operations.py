"""Operations: each has a name, a request model, and a function that runs in one transaction."""

import hashlib
from collections.abc import Callable, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from typing import Any, Literal

from pydantic import BaseModel
from sqlalchemy import select
from sqlalchemy.orm import Mapped, Session, mapped_column

from order_desk.world.database import Base, ResourceRow
from order_desk.world.errors import missing
from order_desk.world.ledger import ActiveEffect, Direction, LedgerRow
from order_desk.world.models.common import ById, Money, Page, Paging, Undo, WireModel
from order_desk.world.settings import Settings


class AccountRow(Base, kw_only=True):
    """The account of a resource. One that was created without an account is open to all."""

    __tablename__ = "accounts"

    id: Mapped[str] = mapped_column(primary_key=True)
    account: Mapped[str]


@dataclass(frozen=True, kw_only=True)
class Call:
    """The context of one call, inside its transaction.

    ``now`` is in seconds since the epoch. ``account`` is the caller's, from the header ``Account``; it may be empty.
    """

    session: Session
    operation: str
    key: str
    now: float
    settings: Settings
    in_flight: AbstractSet[tuple[str, str]]
    account: str = ""

    @property
    def provider(self) -> str:
        """The name of the called provider."""
        return self.operation.partition(".")[0]

    def record(self, direction: Direction, kind: str, identity: str, money: Money | None = None) -> None:
        """Record the call's effect in the ledger, and the account of a resource that it created."""
        if direction == "do" and self.account and self.session.get(AccountRow, identity) is None:
            self.session.add(AccountRow(id=identity, account=self.account))
        self.session.add(
            LedgerRow(
                at=self.now,
                provider=self.provider,
                operation=self.operation,
                kind=kind,
                id=identity,
                key=self.key or None,
                direction=direction,
                amount=money.amount if money else None,
                currency=money.currency if money else None,
            )
        )


@dataclass(frozen=True, kw_only=True)
class Operation:
    """A named operation. ``undoes`` lists the operations whose effects it can undo; ``keyed``: it takes a key."""

    name: str
    method: Literal["GET", "POST"]
    effect: bool
    body: type[BaseModel]
    # One table holds operations of many request types; the endpoint has validated the request against ``body``.
    run: Callable[[Call, Any], BaseModel]
    undoes: tuple[str, ...] = ()
    keyed: bool = False

    @property
    def provider(self) -> str:
        """The name of its provider, which scopes idempotency keys."""
        return self.name.partition(".")[0]

    @property
    def path(self) -> str:
        """Its URL path."""
        return "/" + self.name.replace(".", "/")


@dataclass(frozen=True, kw_only=True)
class Provider:
    """A provider: operations, active effects, and ``settle``, which applies changes that are due."""

    name: str
    operations: tuple[Operation, ...]
    active_effects: Callable[[Session], list[ActiveEffect]]
    settle: Callable[[Call], None] = lambda _call: None


class OperationInfo(WireModel):
    """An operation as ``GET /operations`` lists it. ``fenced``: a call that arrives after its undo is refused."""

    name: str
    method: str
    path: str
    effect: bool
    undone_by: list[str]
    fenced: bool


def effect[BodyT: BaseModel](
    name: str,
    body: type[BodyT],
    run: Callable[[Call, BodyT], BaseModel],
    *,
    undoes: tuple[str, ...] = (),
    keyed: bool = True,
) -> Operation:
    """Define an operation with an effect: ``POST``, with an idempotency key if it is ``keyed``."""
    return Operation(name=name, method="POST", effect=True, body=body, run=run, undoes=undoes, keyed=keyed)


def read[BodyT: BaseModel](
    name: str,
    body: type[BodyT],
    run: Callable[[Call, BodyT], BaseModel],
    *,
    method: Literal["GET", "POST"] = "GET",
) -> Operation:
    """Define a read-only operation; the request is sent as query parameters, or as the body of a ``POST``."""
    return Operation(name=name, method=method, effect=False, body=body, run=run)


def get_and_list(
    provider: str, kind: str, row: type[ResourceRow], model: type[BaseModel], *, own_only: bool = False
) -> tuple[Operation, Operation]:
    """Define ``get_<kind>`` and ``list_<kind>s``. With ``own_only``, the first finds no other account's resource."""
    name, find = kind.replace(" ", "_"), by_own_id if own_only else by_id
    return (
        read(f"{provider}.get_{name}", ById, lambda call, body: model.model_validate(find(call, row, kind, body.id))),
        read(f"{provider}.list_{name}s", Paging, lambda call, paging: _page(call, row, kind, model, paging)),
    )


def all_rows[RowT: ResourceRow](session: Session, row: type[RowT]) -> Sequence[RowT]:
    """All resources of a table, oldest first."""
    return session.scalars(select(row).order_by(row.seq)).all()


def resource_id(prefix: str, call: Call) -> str:
    """An id for a new resource, derived from the call's key, so that repeated runs produce the same ids."""
    digest = hashlib.sha256(f"{call.operation} {call.key}".encode()).hexdigest()
    return f"{prefix}_{digest[:20]}"


def by_id[RowT: ResourceRow](call: Call, row: type[RowT], kind: str, identity: str) -> RowT:
    """The resource with this id. Raises ``ApiError`` if it does not exist."""
    stored = call.session.scalar(select(row).where(row.id == identity))
    if stored is None:
        raise missing(kind, identity)
    return stored


def by_own_id[RowT: ResourceRow](call: Call, row: type[RowT], kind: str, identity: str) -> RowT:
    """As ``by_id``, but another account's resource is reported as missing, as Stripe does."""
    owner = call.session.get(AccountRow, identity)
    if call.account and owner is not None and owner.account != call.account:
        raise missing(kind, identity)
    return by_id(call, row, kind, identity)


def undo_target[RowT: ResourceRow](call: Call, row: type[RowT], kind: str, undo: Undo) -> RowT | None:
    """The resource that an undo names, or None if the call with that key never created one."""
    if undo.id is not None:
        return by_id(call, row, kind, undo.id)
    return call.session.scalar(select(row).where(row.key == undo.original_key))


def _page[RowT: ResourceRow, ModelT: BaseModel](
    call: Call, row: type[RowT], kind: str, model: type[ModelT], paging: Paging
) -> Page[ModelT]:
    """One page of resources, oldest first."""
    query = select(row).order_by(row.seq).limit(paging.limit + 1)
    if paging.after is not None:
        query = query.where(row.seq > by_id(call, row, kind, paging.after).seq)
    rows = call.session.scalars(query).all()
    shown = rows[: paging.limit]
    return Page[ModelT](
        data=[model.model_validate(item) for item in shown],
        next=shown[-1].id if len(rows) > paging.limit else None,
    )
