"""A user's annotations may be aliases, or have names that only type checkers import."""

from dataclasses import dataclass
from decimal import Decimal
from typing import TYPE_CHECKING

import pytest

from countermand import Pending, compensable
from countermand.agents.chat.runtime_context import settable_fields
from countermand.saga.model.toolset import Toolset
from countermand.tools import ToolDeclarationError
from countermand.tools.adapters.result_serialization import AnyResultSerializer

if TYPE_CHECKING:
    from fractions import Fraction

    from countermand import Call


@dataclass
class Seat:
    row: int


type Amount = Decimal
type Seats = list[Seat]
type Tree = dict[str, Tree] | list[Tree] | Seat
type Booking = Seat | Pending
type Slow[T] = T | Pending
type Reply = str | None
type Hidden = Fraction


def release(call: Call[Seat]) -> None: ...


def declared(argument: object = int, returns: object = None, **options):
    def book(what):
        """Book something."""

    book.__annotations__ = {"what": argument, "return": returns}
    return compensable(undo=release, **options)(book)


@pytest.mark.parametrize("returns", [Booking, Tree, Reply, Hidden])
def test_a_result_behind_an_alias_needs_evidence_too(returns) -> None:
    with pytest.raises(ToolDeclarationError, match="nothing shows whether a call of 'book' has worked"):
        Toolset(declared(returns=returns))


@pytest.mark.parametrize(
    ("declaration", "reason"),
    [
        ({"argument": Amount, "once_per": "{args.what}"}, "can be written differently"),
        ({"argument": Seats, "locks": "{args.what}"}, "has fields"),
        ({"argument": Tree, "locks": "{args.what}"}, "has fields"),
        ({"returns": Booking, "probe": release}, "may return Pending"),
        ({"returns": Slow[Seat], "probe": release}, "may return Pending"),
    ],
)
def test_an_alias_hides_no_unsafe_declaration(declaration, reason) -> None:
    with pytest.raises(ToolDeclarationError, match=reason):
        declared(**declaration)


def test_another_process_restores_the_classes_that_an_alias_names() -> None:
    type Rows = list[Seat | object]
    rows = [Seat(1), Decimal("1.10")]

    recorded = AnyResultSerializer(Rows).record(rows)

    assert AnyResultSerializer(Rows).restore(recorded) == rows


def test_the_fields_of_a_context_are_found() -> None:
    @dataclass
    class Context:
        share: Fraction | None = None

    assert settable_fields(Context) == ("share",)
