"""What follows from a tool's declaration: its guarantee, its undo's limits, and what ``check_tool`` holds it to."""

from dataclasses import dataclass, field
from datetime import timedelta

import pytest

from countermand import Call, Execution, FrozenModel, ProbeResult, StepContext, UndoResult, compensable
from countermand.saga.model.tool_spec import ToolSpec
from countermand.tools import ProbeAnswer
from tests.support.contract import Happened, Rule, check_tool

MINUTES = timedelta(minutes=5)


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

    def tool(self, execution: Execution) -> ToolSpec[FrozenModel, FrozenModel]:
        async def cancel(call: Call) -> UndoResult:
            self.guests -= {call.key} - self.cancelled
            self.cancelled.add(call.key)
            return UndoResult(effective=False)

        async def find(_call: Call) -> ProbeResult[FrozenModel]:
            return (
                ProbeResult(ProbeAnswer.LANDED, FrozenModel()) if self.guests else ProbeResult(ProbeAnswer.NOT_LANDED)
            )

        @compensable(undo=cancel, undo_by="key", probe=find, probe_by="key", idempotent=True, execution=execution)
        async def book(call: StepContext) -> FrozenModel:
            """Book the room."""
            self.guests.add(call.key)
            return FrozenModel()

        return book.declaration


@pytest.mark.parametrize(
    "execution", [Execution(timeout=MINUTES, max_attempts=8), Execution(undo_timeout=MINUTES, undo_attempts=8)]
)
def test_an_undo_has_its_own_limits_or_those_of_its_call(execution: Execution) -> None:
    tool = Hotel().tool(execution)

    assert (tool.undo_timeout, tool.undo_attempts) == (MINUTES, 8)


async def test_the_check_finds_what_would_make_a_second_check_useless_or_harmful() -> None:
    hotel = Hotel()

    async def empty_room() -> FrozenModel:
        hotel.guests.clear()
        return FrozenModel()

    findings = await check_tool(hotel.tool(Execution()), empty_room, hotel)

    assert {Rule.OWN_EFFECT, Rule.SECOND_CHECK} <= {finding.rule for finding in findings}


@pytest.mark.parametrize(
    ("execution", "idempotent", "seconds"),
    [
        (Execution(after=("charge",)), False, (300, 300)),
        (Execution(after=("charge",)), True, (10, 300)),
        (Execution(undo_timeout=timedelta(seconds=1)), True, (10, 1)),
        (Execution(timeout=timedelta(seconds=10)), False, (10, 10)),
    ],
)
def test_only_a_timeout_replaces_the_default_timeouts(
    execution: Execution, seconds: tuple[int, int], *, idempotent: bool
) -> None:
    @compensable(undo=lambda _: None, execution=execution, idempotent=idempotent)
    def ship(parcel: str) -> str:
        return parcel

    declared = ship.declaration

    assert (declared.timeout.total_seconds(), declared.undo_timeout.total_seconds()) == seconds
