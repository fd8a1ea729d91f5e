"""How often an order completes exactly once through one transient fault, with and without Countermand.

Each order makes three writes at a real HTTP server, whose state is the judge. One write meets one of the faults of the
LIMBO benchmark, or a refused connection, HTTP 429, a lagging read, a killed process or an outage of the model. All
delays are real, and no tool declares ``late_calls_within``, so a run takes about ten minutes, mostly waiting.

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
from pathlib import Path

from completion_app import CONTENDERS, KINDS, Contender, Ending, orders_of
from completion_chart import Outcome, chart
from completion_provider import Fault, Provider
from keys import create_keys

from countermand.settings import Settings
from countermand.testing.servers import temporal_local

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
    if ending == "needs_attention":
        return Outcome.REPORTED
    if ending == "committed":
        if not all(copies):
            return Outcome.FALSE_REPORT
        return Outcome.EXACTLY_ONCE if max(copies) == 1 else Outcome.DUPLICATED
    if not any(copies):
        return Outcome.NO_EFFECT
    return Outcome.FALSE_REPORT if ending == "compensated" else Outcome.LEFT_BEHIND


async def run_contender(
    contender: Contender, settings: Settings, folder: Path, rounds: int
) -> dict[str, Counter[Outcome]]:
    """Run a contender's orders, and count them by kind of tool. A request delivered twice is counted apart."""
    orders = orders_of(rounds)
    endings = folder / f"{contender.name}.json"
    with Provider(orders) as provider:
        program = [sys.executable, Path(__file__).with_name("completion_app.py"), contender.name, provider.url]
        arguments = [str(rounds), folder / f"{contender.name}.db", endings]
        environment = os.environ | settings.environment

        # The first process has only the orders that it is killed in, since a kill is a fault of every running order.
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

    print(f"{contender.title}: done", file=sys.stderr)
    ended: dict[str, Ending] = json.loads(endings.read_text("utf-8"))
    counts: dict[str, Counter[Outcome]] = {}
    for order in orders:
        row = f"{order.kind}, delivered twice" if order.fault is Fault.DELIVERED_TWICE else order.kind
        outcome = judge(ended[order.id], provider.copies_of(order))
        counts.setdefault(row, Counter())[outcome] += 1
        if contender.is_wrapped and outcome is not Outcome.EXACTLY_ONCE:
            print(f"{contender.name} {order.id}: {ended[order.id]} {provider.copies_of(order)}", file=sys.stderr)
    return counts


async def measure(rounds: int) -> Results:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        create_keys(folder)
        async with temporal_local() as client:
            host = client.service_client.config.target_host
            settings = Settings(temporal_host=host, namespace=client.namespace, state_folder=folder)
            counts = await asyncio.gather(*(run_contender(each, settings, folder, rounds) for each in CONTENDERS))
    return dict(zip(CONTENDERS, counts, strict=True))


def table(results: Results, rows: Sequence[str]) -> str:
    """The number of orders with each outcome, as Markdown."""
    lines = [f"| the tool has | run by | {' | '.join(Outcome)} |", "| --- | --- |" + " ---: |" * len(Outcome)]
    for row in rows:
        for contender, counts in results.items():
            numbers = " | ".join(str(counts[row][outcome] or "") for outcome in Outcome)
            lines.append(f"| {row} | {contender.title} | {numbers} |")
    return "\n".join(lines)


def publish(results: Results) -> None:
    """Write the chart, and replace the generated part of the page."""
    before, _, rest = PAGE.read_text("utf-8").partition(BEGIN)
    _, _, after = rest.partition(END)
    PAGE.write_text(f"{before}{BEGIN}\n\n{table(results, KINDS)}\n\n{END}{after}", "utf-8")

    # The chart compares the defaults with the strongest set-up without Countermand.
    shown = [contender for contender in results if contender.retries and contender.recovery_seconds is None]
    bars = {kind: {contender.title: results[contender][kind] for contender in shown} for kind in KINDS}
    CHART.write_text(chart(bars), "utf-8")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, epilog="Example: python benchmarks/completion.py --rounds 2")
    parser.add_argument("--rounds", type=int, default=1, help="how often each fault strikes each write of each tool")
    parser.add_argument("--json", action="store_true", help="print the counts as JSON")
    parser.add_argument("--publish", action="store_true", help="write the README's chart and the page's table")
    options = parser.parse_args()
    print(f"{len(orders_of(options.rounds))} orders for each of {len(CONTENDERS)} contenders", file=sys.stderr)
    results = asyncio.run(measure(options.rounds))
    if options.json:
        print(json.dumps({contender.title: counts for contender, counts in results.items()}))
    else:
        print(table(results, [*KINDS, *(f"{kind}, delivered twice" for kind in KINDS)]))
    if options.publish:
        publish(results)


if __name__ == "__main__":
    main()
