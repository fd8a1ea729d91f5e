"""The provider of the application in ``travel.py``. A release keeps its state, and the tests judge by it."""

from dataclasses import dataclass, field
from typing import NamedTuple


class Cancellation(NamedTuple):
    item: str
    reference: str | None
    call_key: str
    undo_key: str


@dataclass
class Agency:
    """A travel agency.

    Attributes:
        bookings: The item of each idempotency key, also after its cancellation.
        cancellations: Each request to cancel a booking, also a repeated one.
        refunds: The item of each refund.
        in_transit: The bookings whose request has not arrived yet.
        missed: The keys of the cancellations that have found nothing. A repeated key gets the same answer.
        refuses_to_cancel: The items that it can't cancel today.
        is_recalling: Whether the recalls of transfers are still under way.
    """

    bookings: dict[str, str] = field(default_factory=dict)
    cancellations: list[Cancellation] = field(default_factory=list)
    refunds: list[str] = field(default_factory=list)
    in_transit: dict[str, str] = field(default_factory=dict)
    missed: list[str] = field(default_factory=list)
    refuses_to_cancel: tuple[str, ...] = ()
    is_recalling: bool = False

    def become(self, other: Agency) -> None:
        vars(self).update(vars(other))

    def catch_up(self) -> None:
        """Late requests arrive, recalls finish, and everything can be cancelled again."""
        self.bookings |= self.in_transit
        self.in_transit = {}
        self.is_recalling = False
        self.refuses_to_cancel = ()

    def keys_of(self, item: str) -> list[str]:
        return [key for key, booked in self.bookings.items() if booked == item]

    def cancellations_of(self, *items: str) -> list[Cancellation]:
        return [cancellation for cancellation in self.cancellations if cancellation.item in items]

    def in_effect(self) -> list[str]:
        cancelled = {cancellation.call_key for cancellation in self.cancellations}
        return sorted(item for key, item in self.bookings.items() if key not in cancelled)


AGENCY = Agency()
