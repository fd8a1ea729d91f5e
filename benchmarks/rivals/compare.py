"""Place the same order with Countermand and with other libraries, under the same faults, and compare what remains.

Each contender in ``contenders/`` follows its library's documentation, in its own environment with pinned versions. The
judge is the ledger of the simulated providers. Without arguments, this updates ``docs/concepts/rivals.md``.
"""

import argparse
import asyncio
import json
import sys
import tempfile
from collections.abc import AsyncGenerator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import asdict, dataclass
from pathlib import Path

from faults import FAULTS, HELD_S, Fault, Trial
from processes import Desk, interpreter, start_desk
from results import Result, tables, write_page
from speed import Speed, measure_speed
from verdict import Verdict, judge

from countermand.runtime.embedded import servers
from countermand.runtime.embedded.servers import ServerPorts, run_servers
from countermand.settings import Settings
from order_desk.testing import WorldUnderTest

CONTENDERS = {
    name: Path(__file__).with_name("contenders") / f"{name}.py"
    for name in (
        "countermand_plan",
        "temporal_by_hand",
        "langgraph_on_temporal",
        "dbos_steps",
        "langchain_compensation_agent",
        "agent_saga_scope",
        "sagashield_kernel",
    )
}


@dataclass(frozen=True)
class Bench:
    """The running servers, and a folder for the contenders' state."""

    world: WorldUnderTest
    folder: Path
    environment: Mapping[str, str]

    async def start(self, name: str, state: str) -> Desk:
        """Start a contender over its state, which it keeps over restarts."""
        folder = self.folder / state
        folder.mkdir(exist_ok=True)
        return await start_desk(interpreter(CONTENDERS[name]), CONTENDERS[name], folder, self.environment)

    async def judge_all(self, name: str) -> dict[str, Verdict | None]:
        """The verdicts on a contender's orders, one for each fault; None if its library has no such request."""
        verdicts: dict[str, Verdict | None] = {}
        for number, fault in enumerate(FAULTS):
            verdicts[fault.title] = await self._judge(name, fault, f"{name.replace('_', '-')}-{number}")
            print(f"{name}: {fault.title}: {verdicts[fault.title] or 'n/a'}", file=sys.stderr)
        return verdicts

    async def _judge(self, name: str, fault: Fault, order: str) -> Verdict | None:
        async def start() -> Desk:
            return await self.start(name, order)

        await self.world.reset()
        trial = Trial(self.world, order, start, [await start()])
        try:
            if fault.needs not in trial.desks[0].verbs:
                return None
            blocked = False
            try:
                await fault.play(trial)
                # What a library does in the background, or on a restart, counts as well.
                await trial.ask("recover")
            except TimeoutError:
                blocked = True
            # A call that was on its way may still arrive.
            await asyncio.sleep(HELD_S)
            return judge(await self.world.ledger(), blocked=blocked, must_complete=fault.must_complete)
        finally:
            for desk in trial.desks:
                await desk.kill()

    async def time_all(self, names: list[str]) -> dict[str, Speed]:
        """The speeds of contenders, which run at the same time and place their orders in turn."""
        await self.world.reset()
        desks = {name: await self.start(name, name) for name in names}
        speeds = await measure_speed(desks)
        for desk in desks.values():
            await desk.kill()
        return speeds


@asynccontextmanager
async def new_bench() -> AsyncGenerator[Bench]:
    """Run a Temporal server and a world."""
    async with AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (folder / "logs").mkdir()
        settings, ports = Settings(), ServerPorts().with_free_ports()
        started = (servers.temporal(settings, ports, folder), servers.world(ports, folder))
        await stack.enter_async_context(run_servers(*started))
        endpoints = servers.endpoints_of(settings, ports)
        environment = {"WORLD_URL": endpoints.world_url, "TEMPORAL_HOST": endpoints.temporal_host}
        yield Bench(WorldUnderTest(endpoints.world_url), folder, environment)


async def compare(names: list[str]) -> dict[str, Result]:
    """Judge the contenders side by side, since faults mostly wait; then time them on the same servers."""
    for name in names:
        # Installing blocks the event loop, so it must not overlap with a fault.
        interpreter(CONTENDERS[name])
    async with AsyncExitStack() as stack:
        benches = [await stack.enter_async_context(new_bench()) for _ in names]
        verdicts = dict(zip(names, await asyncio.gather(*map(Bench.judge_all, benches, names)), strict=True))
    async with new_bench() as bench:
        speeds = await bench.time_all(names)
    return {name: Result.of(CONTENDERS[name], verdicts[name], speeds[name]) for name in names}


def main() -> None:
    """Run the comparison."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("contenders", nargs="*", help=f"only these, without changing the page: {', '.join(CONTENDERS)}")
    parser.add_argument("--json", action="store_true", help="print one JSON object, without changing the page")
    options = parser.parse_args()
    if unknown := sorted(set(options.contenders) - CONTENDERS.keys()):
        parser.error(f"no such contender: {', '.join(unknown)} (there are {', '.join(CONTENDERS)})")
    results = asyncio.run(compare(options.contenders or list(CONTENDERS)))
    if options.json:
        print(json.dumps({name: asdict(result) for name, result in results.items()}))
    elif options.contenders:
        print(tables(results.values()))
    else:
        write_page(results)


if __name__ == "__main__":
    main()
