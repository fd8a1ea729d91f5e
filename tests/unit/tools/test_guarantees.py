"""What follows from a tool's declaration: its guarantee, its undo's limits, and what ``check_tool`` holds it to."""

from dataclasses import dataclass, field
from datetime import timedelta

import pytest

from countermand import Call, FrozenModel, ProbeResult, StepContext, UndoResult, compensable
from countermand.saga.model.tool_spec import ToolSpec
from countermand.tools import ProbeAnswer
from countermand.tools.options import CompensableOptions
from tests.support.contract import Happened, Rule, check_tool


@dataclass
class Hotel:
    """Its probe looks at the room, not at the guest, and it stores the answer to an undo under the call's key."""

    guests: set[str] = field(default_factory=set[str])
    cancelled: set[str] = field(default_factory=set[str])

    async def effects(self) -> list[Happened]:
        return []

    async def snapshot(self) -> object:
        return set(self.guests)

    def outage(self) -> None:
        return None

    def tool(self) -> ToolSpec[FrozenModel, FrozenModel]:
        async def cancel(call: Call) -> UndoResult:
            self.guests -= {call.key} - self.cancelled
            self.cancelled.add(call.key)
            return UndoResult(effective=False)

        async def find(_call: Call) -> ProbeResult[FrozenModel]:
            return (
                ProbeResult(ProbeAnswer.LANDED, FrozenModel()) if self.guests else ProbeResult(ProbeAnswer.NOT_LANDED)
            )

        @compensable(undo=cancel, undo_by="key", probe=find, probe_by="key", idempotent=True)
        async def book(call: StepContext) -> FrozenModel:
            """Book the room."""
            self.guests.add(call.key)
            return FrozenModel()

        return book.declaration


async def test_the_check_finds_what_would_make_a_second_check_useless_or_harmful() -> None:
    hotel = Hotel()

    async def empty_room() -> FrozenModel:
        hotel.guests.clear()
        return FrozenModel()

    findings = await check_tool(hotel.tool(), empty_room, hotel)

    assert {Rule.OWN_EFFECT, Rule.SECOND_CHECK} <= {finding.rule for finding in findings}


@pytest.mark.parametrize(
    ("options", "seconds"),
    [
        ({"after": ["charge"]}, (300, 300)),
        ({"after": ["charge"], "idempotent": True}, (300, 300)),
        ({"timeout": timedelta(seconds=1), "idempotent": True}, (1, 1)),
        ({"timeout": timedelta(seconds=10)}, (10, 10)),
    ],
)
def test_only_a_timeout_replaces_the_default_timeouts(options: CompensableOptions, seconds: tuple[int, int]) -> None:
    @compensable(undo=lambda _: None, **options)
    def ship(parcel: str) -> str:
        return parcel

    declared = ship.declaration

    assert (declared.timeout.total_seconds(), declared.undo_timeout.total_seconds()) == seconds
