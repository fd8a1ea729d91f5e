"""The rows of daily limits: a tenant's total for a day, and for each purchase whether that total includes it.

A purchase's row makes each change idempotent. It remains after a refusal or a release, so a late attempt is refused::

    reserve    no row           the limit allows it: the price is added, and the row says "counted"
    reserve    "counted"        a retry: nothing changes
    release    "counted"        the price is subtracted, and the row says "not counted"
    reserve    "not counted"    an attempt from before the release: refused
"""

from collections import Counter
from datetime import date, timedelta
from enum import Enum, auto

from pydantic import Field
from sqlalchemy import Connection, delete, insert, select
from temporalio.client import Client

from countermand.saga.audit.database import DailyTotalRow, ReservationRow
from countermand.saga.audit.entries import digest
from countermand.saga.model.policy import Money, ReserveLimit
from countermand.saga.model.types import FrozenModel, StepContext
from countermand.saga.records.encryption import envelope_of
from countermand.saga.records.shared_database import database_of
from countermand.saga.storage.envelope import StorageLocation

_GRACE_PERIOD = timedelta(days=2)
"""How long after its end a day still accepts the reservations of calls that were approved late."""

_KEPT_FOR = _GRACE_PERIOD + timedelta(days=1)


class _Status(Enum):
    """What the database knows of a purchase. One that is ``NOT_COUNTED`` was refused or undone."""

    NEW = auto()
    COUNTED = auto()
    NOT_COUNTED = auto()


class _DailyTotal(FrozenModel):
    """The number of a day's purchases, and their amounts in minor units by currency."""

    purchases: int = 0
    amounts: Counter[str] = Field(default_factory=Counter[str])


class LimitReservation:
    """One step's share of its tenant's daily limit. Raises ``NoDatabase``, and its methods ``AuditError``."""

    def __init__(self, client: Client, call: StepContext, wanted: ReserveLimit) -> None:
        self._database = database_of(client)
        self._envelope = envelope_of(client)
        self._wanted = wanted
        tenant = call.principal.tenant
        self._location = StorageLocation(tenant, "daily total", (client.namespace, wanted.day.isoformat()))
        self._total_row = {"day": wanted.day, "scope": digest([client.namespace, tenant])}
        # After a reset, a step's key may return with another price.
        self._row = {"day": wanted.day, "key": digest([call.step_key, wanted.price.model_dump_json()])}

    async def take(self, today: date) -> str:
        """Count the purchase if the limit allows it. Returns the reason for a refusal; empty if it is counted."""

        def take(connection: Connection) -> str:
            _delete_before(today - _KEPT_FOR, connection)
            status = self._status(connection)
            if status is _Status.COUNTED:
                return ""
            refusal = _refusal(self._wanted, self._read_total(connection), today)
            if status is _Status.NOT_COUNTED:
                return refusal or "it was refused or undone before"
            self._set_counted(connection, counted=not refusal)
            return refusal

        return await self._database.write(take)

    async def is_counted(self) -> bool:
        """Whether the day's total includes the purchase."""
        return await self._database.read(self._status) is _Status.COUNTED

    async def set_counted(self, *, counted: bool) -> bool:
        """Add the purchase to the day's total whatever the limit, or take it out. Returns whether the total changed."""
        return await self._database.write(lambda connection: self._set_counted(connection, counted=counted))

    def _status(self, connection: Connection) -> _Status:
        counted = connection.scalar(select(ReservationRow.counted).filter_by(**self._row))
        if counted is None:
            return _Status.NEW
        return _Status.COUNTED if counted else _Status.NOT_COUNTED

    def _set_counted(self, connection: Connection, *, counted: bool) -> bool:
        was_counted = connection.scalar(delete(ReservationRow).filter_by(**self._row).returning(ReservationRow.counted))
        connection.execute(insert(ReservationRow), {**self._row, "counted": counted})
        if bool(was_counted) == counted:
            return False

        sign = 1 if counted else -1
        price = self._wanted.price
        before = self._read_total(connection)
        amounts = before.amounts + Counter({price.currency: sign * price.amount})
        self._write_total(connection, _DailyTotal(purchases=before.purchases + sign, amounts=amounts))
        return True

    def _read_total(self, connection: Connection) -> _DailyTotal:
        sealed = connection.scalar(select(DailyTotalRow.total).filter_by(**self._total_row))
        if sealed is None:
            return _DailyTotal()
        return _DailyTotal.model_validate_json(self._envelope.open(sealed, self._location))

    def _write_total(self, connection: Connection, total: _DailyTotal) -> None:
        sealed = self._envelope.seal(total.model_dump_json().encode(), self._location)
        connection.execute(delete(DailyTotalRow).filter_by(**self._total_row))
        connection.execute(insert(DailyTotalRow), {**self._total_row, "total": sealed})


def _refusal(wanted: ReserveLimit, total: _DailyTotal, today: date) -> str:
    """Why the limit does not allow the purchase; empty if it does."""
    day = wanted.day
    if day + _GRACE_PERIOD < today:
        # An approval can come this late, and the day's rows may be deleted by now.
        return f"the limit of {day}, which this purchase counts against, is closed: try again"

    count = wanted.limit.count
    if count is not None and total.purchases >= count:
        return f"the limit of {count} purchases on {day} is reached; it resets at midnight UTC"

    money = wanted.limit.money
    if money is None:
        return ""
    if wanted.price.currency != money.currency:
        return f"the daily limit of {money} can't be applied to a price of {wanted.price}: the currencies differ"
    spent = total.amounts[money.currency]
    if spent + wanted.price.amount > money.amount:
        left = Money(amount=max(0, money.amount - spent), currency=money.currency)
        return f"the limit of {money} on {day} leaves {left}, and this costs {wanted.price}"
    return ""


def _delete_before(day: date, connection: Connection) -> None:
    connection.execute(delete(ReservationRow).where(ReservationRow.day < day))
    connection.execute(delete(DailyTotalRow).where(DailyTotalRow.day < day))
