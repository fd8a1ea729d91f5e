"""How often an order completes exactly once through one transient fault, with and without Countermand.

Each order makes three writes at a real HTTP server, whose state is the judge. One write meets one of the faults in
``completion_provider.py``, which include those of the LIMBO benchmark. All delays are real, and no tool declares
``lands_within`` or ``visible_within``, so a run takes about half an hour, mostly waiting.

Every contender runs the same agent in a process of its own, with a checkpointer, and resumes its orders after the kill.
Plain LangGraph sends each tool call's id as its key. Countermand's agent has the retry middleware too.

With ``--publish``, it also replaces the README's chart, and the table in ``docs/concepts/evidence.md``.
"""

import argparse
import asyncio
import json
import os
import signal
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from itertools import product
from pathlib import Path

from completion_app import BETWEEN_STARTS, CONTENDERS, KINDS, Contender, Ending
from completion_chart import HEADINGS, Outcome, chart
from completion_provider import KILLS, WRITES, Fault, Order, Provider
from keys import create_keys

from countermand.settings import Settings
from countermand.testing.servers import new_namespace

ROOT = Path(__file__).parents[1]
PAGE = ROOT / "docs/concepts/evidence.md"
CHART = ROOT / "docs/images/completion.svg"
BEGIN = "<!-- `python benchmarks/completion.py --publish` writes from here -->"
END = "<!-- to here -->"

Results = dict[Contender, dict[str, Counter[Outcome]]]
"""For each contender, the outcomes of its orders, by what their tool has."""

_LONGEST_START = 180
"""Seconds."""


def judge(ending: Ending, copies: Sequence[int]) -> Outcome:
    """Judge an order by what its user was told, and by how many copies of each part its provider has."""
    if min(copies) < 0:
        # An equal order has lost its effect, or has not got it.
        return Outcome.FALSE_REPORT
    if ending == "needs_attention":
        return Outcome.REPORTED
    if ending == "committed":
        if not all(copies):
            return Outcome.FALSE_REPORT
        return Outcome.EXACTLY_ONCE if max(copies) == 1 else Outcome.DUPLICATED
    if not any(copies):
        return Outcome.NO_EFFECT
    return Outcome.FALSE_REPORT if ending == "compensated" else Outcome.LEFT_BEHIND


def settings_in(folder: Path) -> Settings:
    """Create a state folder and a namespace, since the contenders must not share their locks."""
    folder.mkdir(parents=True)
    create_keys(folder)
    host, namespace = new_namespace()
    return Settings(temporal_host=host, namespace=namespace, state_folder=folder)


async def run_orders(contender: Contender, orders: list[Order], folder: Path) -> dict[str, Counter[Outcome]]:
    """Run orders in one process, and count their outcomes. A request delivered twice is counted apart."""
    settings = settings_in(folder)
    plan, endings = folder / "orders.json", folder / "endings.json"
    plan.write_text(json.dumps(orders), "utf-8")
    with Provider(orders) as provider:
        program = [sys.executable, Path(__file__).with_name("completion_app.py"), contender.name, provider.url]
        arguments = [plan, folder / "threads.db", endings]
        environment = os.environ | settings.environment

        # The first process has only the orders that it is killed in, since a kill is a fault of every running order.
        if any(order.fault in KILLS for order in orders):
            victim = await asyncio.create_subprocess_exec(*program, *arguments, "victim", env=environment)
            are_all_held = await asyncio.to_thread(provider.all_held.wait, _LONGEST_START)
            victim.send_signal(signal.SIGKILL)
            await victim.wait()
            if not are_all_held:
                sys.exit(f"the orders of {contender.name} have not reached their kill in time: use an idle machine")

        survivor = await asyncio.create_subprocess_exec(*program, *arguments, "survivor", env=environment)
        if await survivor.wait():
            sys.exit(f"{contender.name} has failed")
        await asyncio.to_thread(provider.drain)

    print(f"{contender.title}, {orders[0].kind}: done", file=sys.stderr)
    ended: dict[str, Ending] = json.loads(endings.read_text("utf-8"))
    counts: dict[str, Counter[Outcome]] = {}
    for order in orders:
        row = f"{order.kind}, delivered twice" if order.fault is Fault.DELIVERED_TWICE else order.kind
        outcome = judge(ended[order.id], provider.copies_of(order))
        if ended.get(order.twin, "committed") != "committed":
            sys.exit(f"{contender.name} has failed {order.twin}, which has met no fault")
        counts.setdefault(row, Counter())[outcome] += 1
        if contender.is_wrapped and outcome is not Outcome.EXACTLY_ONCE:
            print(f"{contender.name} {order.id}: {ended[order.id]} {provider.copies_of(order)}", file=sys.stderr)
    return counts


async def run_contender(contender: Contender, orders: list[Order], folder: Path) -> dict[str, Counter[Outcome]]:
    """Start a process for each kind of tool, in turns with the other contenders, to spare a small machine."""
    seconds_per_kind = BETWEEN_STARTS * len(orders) / len(KINDS)
    await asyncio.sleep(seconds_per_kind * CONTENDERS.index(contender) / len(CONTENDERS))
    running: list[asyncio.Task[dict[str, Counter[Outcome]]]] = []
    for kind in KINDS:
        of_kind = [order for order in orders if order.kind == kind]
        running.append(asyncio.create_task(run_orders(contender, of_kind, folder / kind)))
        await asyncio.sleep(seconds_per_kind)
    return {row: outcomes for counts in await asyncio.gather(*running) for row, outcomes in counts.items()}


async def measure(orders: list[Order]) -> Results:
    with tempfile.TemporaryDirectory() as folder:
        counts = await asyncio.gather(*(run_contender(each, orders, Path(folder, each.name)) for each in CONTENDERS))
    return dict(zip(CONTENDERS, counts, strict=True))


def table(results: Results, rows: Sequence[str]) -> str:
    """The number of orders with each outcome, as Markdown."""
    lines = [f"| the tool has | run by | {' | '.join(Outcome)} |", "| --- | --- |" + " ---: |" * len(Outcome)]
    for row in rows:
        for contender, counts in results.items():
            # Plain LangGraph ignores declarations, so several kinds of tool are the same to it.
            repeats_probe_row = not contender.is_wrapped and row != "probe" and counts[row] == counts.get("probe")
            if repeats_probe_row:
                continue
            numbers = " | ".join(str(counts[row][outcome] or "") for outcome in Outcome)
            lines.append(f"| {row} | {contender.title} | {numbers} |")
    return "\n".join(lines)


def publish(results: Results) -> None:
    """Write the chart, and replace the generated part of the page."""
    before, _, rest = PAGE.read_text("utf-8").partition(BEGIN)
    _, _, after = rest.partition(END)
    PAGE.write_text(f"{before}{BEGIN}\n\n{table(results, KINDS)}\n\n{END}{after}", "utf-8")

    # The chart compares the defaults with the strongest set-up without Countermand.
    shown = [contender for contender in results if contender.retries]
    bars = {kind: {contender.title: results[contender][kind] for contender in shown} for kind in HEADINGS}
    CHART.write_text(chart(bars), "utf-8")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, epilog="Example: python benchmarks/completion.py --rounds 2")
    parser.add_argument("--rounds", type=int, default=1, help="how often each fault strikes each write of each tool")
    parser.add_argument("--faults", nargs="+", type=Fault, choices=Fault, default=[*Fault], help="only these")
    parser.add_argument("--json", action="store_true", help="print the counts as JSON")
    parser.add_argument("--publish", action="store_true", help="write the README's chart and the page's table")
    options = parser.parse_args()
    if options.publish and options.faults != [*Fault]:
        parser.error("--publish needs all faults")
    faults: list[Fault] = options.faults
    orders = [Order(*values) for values in product(KINDS, faults, range(WRITES), range(options.rounds))]
    print(f"{len(orders)} orders for each of {len(CONTENDERS)} contenders", file=sys.stderr)
    results = asyncio.run(measure(orders))
    if options.json:
        print(json.dumps({contender.title: counts for contender, counts in results.items()}))
    else:
        print(table(results, [*results[CONTENDERS[0]]]))
    if options.publish:
        publish(results)


if __name__ == "__main__":
    main()
