"""A user's annotations may have names that only type checkers import."""

from dataclasses import dataclass
from typing import TYPE_CHECKING

from countermand import compensable
from countermand.agents.chat.runtime_context import settable_fields

if TYPE_CHECKING:
    from decimal import Decimal

    from countermand import Call


def test_an_undo_can_be_declared() -> None:
    def release(call: Call[str]) -> None: ...

    @compensable(undo=release)
    def reserve(seat: str) -> str:
        """Reserve a seat."""
        return seat

    assert reserve.args.keys() == {"seat"}


def test_the_fields_of_a_context_are_found() -> None:
    @dataclass
    class Context:
        budget: Decimal | None = None

    assert settable_fields(Context) == ("budget",)
