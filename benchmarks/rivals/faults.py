"""The faults under which every contender places its order."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from processes import Desk

from countermand.testing.servers import until
from order_desk.testing import WorldUnderTest

HELD_S = 3.0
"""How long a held call is on its way before it has its effect."""

OUTAGE_S = 20.0
"""Longer than the retries of a call."""

DEADLINE_S = 60.0
"""How long the comparison waits for a request, and then for what a library does in the background."""


@dataclass
class Trial:
    """One order of one contender. ``start`` starts another process of the contender, over the same state.

    ``needs_person`` says whether the contender has reported that.
    """

    world: WorldUnderTest
    order: str
    start: Callable[[], Awaitable[Desk]]
    desks: list[Desk] = field(default_factory=list[Desk])
    needs_person: bool = False

    async def ask(self, verb: str, desk: int = 0) -> None:
        """Send a request about the order.

        Raises:
            TimeoutError: It is not over in time.
        """
        async with asyncio.timeout(DEADLINE_S):
            if await self.desks[desk].ask(verb, self.order):
                self.needs_person = True

    async def hold(self, operation: str) -> Callable[[], Awaitable[bool]]:
        """Delay an operation's next call; returns a condition that is met once that call is on its way."""
        fault = await self.world.fault(operation, "slow", delay_s=HELD_S, times=1)

        async def on_its_way() -> bool:
            return await self.world.fired(fault) > 0

        return on_its_way

    async def place_until_held(self) -> asyncio.Task[None]:
        """Place the order, and return while the call that provisions the cluster is on its way."""
        held = await self.hold("cloud.create_cluster")
        placing = asyncio.create_task(self.ask("place"))
        await until(held)
        return placing

    async def restart(self, desks: int = 1) -> None:
        """Kill the contender's process, and start this number of new ones once the held call has landed."""
        await self.desks.pop().kill()
        # Otherwise only the contenders that start slowly would find the call's effect.
        await asyncio.sleep(HELD_S)
        self.desks += await asyncio.gather(*(self.start() for _ in range(desks)))


@dataclass(frozen=True)
class Fault:
    """A fault, and what its test needs of a contender."""

    title: str
    play: Callable[[Trial], Awaitable[None]]
    needs: str = "place"
    must_complete: bool = False


async def _none(trial: Trial) -> None:
    await trial.ask("place")


async def _refused(trial: Trial) -> None:
    await trial.world.fault("dns.register", "decline")
    await trial.ask("place")


async def _answer_lost(trial: Trial) -> None:
    await trial.world.fault("cloud.create_cluster", "drop", effect="after", times=1)
    await trial.ask("place")


async def _request_lost(trial: Trial) -> None:
    await trial.world.fault("cloud.create_cluster", "drop", times=1)
    await trial.ask("place")


async def _all_answers_lost(trial: Trial) -> None:
    await trial.world.fault("cloud.create_cluster", "drop", effect="after")
    await trial.ask("place")


async def _unavailable(trial: Trial) -> None:
    await trial.world.fault("dns.register", "http_503")
    await trial.ask("place")


async def _cancelled(trial: Trial) -> None:
    placing = await trial.place_until_held()
    await trial.ask("cancel")
    await placing


async def _cancelled_twice(trial: Trial) -> None:
    undo_held = await trial.hold("payments.void")
    placing = await trial.place_until_held()
    await trial.ask("cancel")

    async def undoing_or_over() -> bool:
        return placing.done() or await undo_held()

    await until(undoing_or_over)
    await trial.ask("cancel")
    await placing


async def _killed(trial: Trial) -> None:
    await trial.place_until_held()
    await trial.restart()


async def _terminated(trial: Trial) -> None:
    placing = await trial.place_until_held()
    await trial.ask("terminate")
    await placing


async def _recovered_twice(trial: Trial) -> None:
    await trial.place_until_held()
    await trial.restart(desks=2)
    await asyncio.gather(trial.ask("recover", 0), trial.ask("recover", 1))


async def _deliver_late(trial: Trial) -> None:
    """The request for the cluster, which a proxy still had, arrives after the order has ended."""
    await trial.world.clear_faults()
    await trial.ask("deliver_late")


async def _lands_after_errors(trial: Trial) -> None:
    await trial.world.fault("cloud.create_cluster", "drop")
    await trial.ask("place")
    await _deliver_late(trial)


async def _overtaken(trial: Trial) -> None:
    await trial.world.fault("cloud.create_cluster", "drop", times=1)
    await _refused(trial)
    await _deliver_late(trial)


async def _outage_in_rollback(trial: Trial) -> None:
    await trial.world.fault("cloud.terminate_cluster", "http_503")
    placing = asyncio.create_task(_refused(trial))
    await asyncio.sleep(OUTAGE_S)
    await trial.world.clear_faults()
    await placing


async def _started_again(trial: Trial) -> None:
    await trial.ask("place")
    await trial.world.fault("dns.register", "drop")
    await trial.ask("place")


async def _redelivered(trial: Trial) -> None:
    placing = await trial.place_until_held()
    await trial.ask("place")
    await placing


async def _edited(trial: Trial) -> None:
    await trial.ask("edit")


FAULTS = (
    Fault("none", _none),
    Fault("the last step is refused", _refused),
    Fault("one response is lost", _answer_lost),
    Fault("one request is lost", _request_lost),
    Fault("all responses of a step are lost", _all_answers_lost),
    Fault("503, for good", _unavailable),
    Fault("cancelled during a call", _cancelled, needs="cancel"),
    Fault("cancelled again during the undo", _cancelled_twice, needs="cancel"),
    Fault("process killed during a call", _killed),
    Fault("terminated during a call", _terminated, needs="terminate"),
    Fault("killed, then two recoveries at once", _recovered_twice),
    Fault("a request lands after its errors", _lands_after_errors),
    Fault("a retry overtakes its first attempt", _overtaken),
    Fault("an outage of 20 s during the rollback", _outage_in_rollback),
    Fault("a complete order is started again, and fails", _started_again, must_complete=True),
    Fault("a request is delivered again during a call", _redelivered, must_complete=True),
    Fault("the message that placed an order is edited", _edited, needs="edit", must_complete=True),
)
