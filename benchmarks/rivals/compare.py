"""Place the same order with Countermand and with other libraries, under the same faults, and compare what remains.

Each contender in ``contenders/`` follows its library's documentation, in its own environment with pinned versions. The
judge is the ledger of the simulated providers. Without arguments, this updates ``docs/concepts/rivals.md``.
If a contender could not be judged or timed, the page stays as it is, and the exit code is 1.
"""

import argparse
import asyncio
import json
import sys
import tempfile
import traceback
from collections.abc import AsyncGenerator, Generator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from dataclasses import asdict, dataclass
from itertools import product
from pathlib import Path

from faults import FAULTS, HELD_S, Fault, Trial
from processes import Desk, interpreter, start_desk
from results import KINDS, Result, Verdicts, tables, write_page
from speed import Speed, measure_speed
from verdict import Ending, Verdict, judge

from countermand.runtime.embedded import servers
from countermand.runtime.embedded.servers import ServerPorts, run_servers
from countermand.settings import Settings
from order_desk.testing import WorldUnderTest

CONTENDERS = {
    name: Path(__file__).with_name("contenders") / f"{name}.py"
    for name in (
        "countermand_agent",
        "temporal_by_hand",
        "langgraph_on_temporal",
        "dbos_steps",
        "langchain_compensation_agent",
        "agent_saga_scope",
        "sagashield_kernel",
    )
}

AT_A_TIME = 6
"""How many contenders meet their faults at a time. Faults mostly wait, but more would distort their timing."""

FAILED = Verdict(outcome="partial", ending="error")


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

    async def judge(self, name: str, fault: Fault, order: str) -> Verdict | None:
        """The verdict on a contender's order under a fault; None if its library has no such request."""

        async def start() -> Desk:
            return await self.start(name, order)

        await self.world.reset()
        trial = Trial(self.world, order, start, [await start()])
        try:
            if fault.needs not in trial.desks[0].verbs:
                return None
            ending = await _play(fault, trial)
            # A call that was on its way may still arrive.
            await asyncio.sleep(HELD_S)
            return judge(await self.world.ledger(), ending=ending, must_complete=fault.must_complete)
        finally:
            for desk in trial.desks:
                await desk.kill()


async def _play(fault: Fault, trial: Trial) -> Ending:
    try:
        await fault.play(trial)
    except TimeoutError:
        return "blocked"
    try:
        # What a library does in the background, or on a restart, counts as well.
        await trial.ask("recover")
    except TimeoutError:
        return "still under way"
    return "needs a person" if trial.needs_person else "over"


@asynccontextmanager
async def new_bench(kind: str) -> AsyncGenerator[Bench]:
    """Run a Temporal server, and a world that is used as this kind of providers."""
    async with AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
        (folder / "logs").mkdir()
        settings = Settings()
        ports = stack.enter_context(ServerPorts().reserved())
        started = (servers.temporal(settings, ports, folder), servers.world(ports, folder))
        await stack.enter_async_context(run_servers(*started))
        endpoints = servers.endpoints_of(settings, ports)
        environment = {"WORLD_URL": endpoints.world_url, "TEMPORAL_HOST": endpoints.temporal_host, "PROVIDERS": kind}
        yield Bench(WorldUnderTest(endpoints.world_url), folder, environment)


@contextmanager
def _printing_errors() -> Generator[None]:
    """Print an error and continue, so that the other results are not lost. The tables show what is missing."""
    try:
        yield
    except Exception:  # noqa: BLE001 - it is printed
        traceback.print_exc()


async def judge_all(name: str, kind: str, free: asyncio.Semaphore) -> Verdicts:
    """The verdicts on a contender's orders with a kind of providers, one for each fault."""
    verdicts: Verdicts = {fault.title: FAILED for fault in FAULTS}
    with _printing_errors():
        async with free, new_bench(kind) as bench:
            for number, fault in enumerate(FAULTS):
                with _printing_errors():
                    verdicts[fault.title] = await bench.judge(name, fault, f"{name.replace('_', '-')}-{number}")
                print(f"{name}, {kind}: {fault.title}: {verdicts[fault.title] or 'n/a'}", file=sys.stderr)
    return verdicts


async def time_all(names: list[str]) -> dict[str, Speed]:
    """The speeds of contenders, which share their servers and place their orders in turn."""
    speeds: dict[str, Speed] = {}
    with _printing_errors():
        async with new_bench("with keys") as bench, AsyncExitStack() as running:
            desks: dict[str, Desk] = {}
            for name in names:
                with _printing_errors():
                    desks[name] = await bench.start(name, name)
                    running.push_async_callback(desks[name].kill)
            speeds = await measure_speed(desks)
    return speeds


async def compare(names: list[str]) -> dict[str, Result]:
    """Judge the contenders side by side, and then time them."""
    for name in names:
        # Installing blocks the event loop, so it must not overlap with a fault.
        interpreter(CONTENDERS[name])
    free = asyncio.Semaphore(AT_A_TIME)
    judging = {(name, kind): asyncio.create_task(judge_all(name, kind, free)) for name, kind in product(names, KINDS)}
    verdicts = {name: {kind: await judging[name, kind] for kind in KINDS} for name in names}
    speeds = await time_all(names)
    return {name: Result.of(CONTENDERS[name], verdicts[name], speeds.get(name)) for name in names}


def is_complete(result: Result) -> bool:
    """Whether a contender was judged under every fault, and timed."""
    return result.p50_ms is not None and all(FAILED not in verdicts.values() for verdicts in result.verdicts.values())


def main() -> None:
    """Run the comparison."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("contenders", nargs="*", help=f"only these, without changing the page: {', '.join(CONTENDERS)}")
    parser.add_argument("--json", action="store_true", help="print one JSON object, without changing the page")
    options = parser.parse_args()
    if unknown := sorted(set(options.contenders) - CONTENDERS.keys()):
        parser.error(f"no such contender: {', '.join(unknown)} (there are {', '.join(CONTENDERS)})")
    results = asyncio.run(compare(options.contenders or list(CONTENDERS)))
    failed = [name for name, result in results.items() if not is_complete(result)]
    if options.json:
        print(json.dumps({name: asdict(result) for name, result in results.items()}))
    elif options.contenders or failed:
        print(tables(results.values()))
    else:
        write_page(results)
    if failed:
        raise SystemExit(f"the comparison has failed for {', '.join(failed)}: see the errors above")


if __name__ == "__main__":
    main()
