"""How often an order completes exactly once through one transient fault, with and without Countermand.

Each order makes three writes at a real HTTP server, whose state is the judge. One write meets one of the faults of the
LIMBO benchmark, or a refused connection, HTTP 429, a lagging read, a killed process or an outage of the model. All
delays are real, and no tool declares ``late_calls_within``, so a run takes about ten minutes, mostly waiting.

Every contender runs the same agent in a process of its own, with a checkpointer, and resumes its orders after the kill.
Plain LangGraph sends each tool call's id as its key. Countermand's agent has the retry middleware too.
"""

import argparse
import asyncio
import json
import os
import signal
import sys
import tempfile
from collections import Counter
from pathlib import Path

from completion_app import CONTENDERS, KINDS, Contender, Ending, orders_of
from completion_provider import Fault, Order, Provider
from keys import create_keys

from countermand.settings import Settings
from countermand.testing.servers import temporal_local

COLUMNS = ("completed", "exactly once", "duplicated", "half-done", "needs a person", "false report")

_LONGEST_START = 180
"""Seconds."""


def judge(order: Order, ending: Ending, provider: Provider) -> Counter[str]:
    """Count an order in each column that applies to it."""
    copies = provider.copies_of(order)
    is_complete = ending == "committed" and all(copies)
    has_duplicate = any(count > 1 for count in copies)
    is_false = (ending == "committed" and not all(copies)) or (ending == "compensated" and any(copies))
    return Counter(
        {
            "orders": 1,
            "completed": is_complete,
            "exactly once": is_complete and not has_duplicate,
            "duplicated": has_duplicate,
            "half-done": not is_complete and any(copies),
            "needs a person": ending == "needs_attention",
            "false report": is_false,
        }
    )


async def run_contender(contender: Contender, settings: Settings, folder: Path, rounds: int) -> dict[str, Counter[str]]:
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
    counts: dict[str, Counter[str]] = {}
    for order in orders:
        row = f"{order.kind}, delivered twice" if order.fault is Fault.DELIVERED_TWICE else order.kind
        verdict = judge(order, ended[order.id], provider)
        counts.setdefault(row, Counter()).update(verdict)
        if contender.is_wrapped and not verdict["exactly once"]:
            print(f"{contender.name} {order.id}: {ended[order.id]} {provider.copies_of(order)}", file=sys.stderr)
    return counts


async def measure(rounds: int) -> dict[str, dict[str, Counter[str]]]:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        create_keys(folder)
        async with temporal_local() as client:
            host = client.service_client.config.target_host
            settings = Settings(temporal_host=host, namespace=client.namespace, state_folder=folder)
            counts = await asyncio.gather(*(run_contender(each, settings, folder, rounds) for each in CONTENDERS))
    return {contender.title: count for contender, count in zip(CONTENDERS, counts, strict=True)}


def table(results: dict[str, dict[str, Counter[str]]]) -> str:
    lines = [
        f"| tool has | run by | orders | {' | '.join(COLUMNS)} |",
        "| --- | --- |" + " ---: |" * (1 + len(COLUMNS)),
    ]
    for row in (*KINDS, *(f"{kind}, delivered twice" for kind in KINDS)):
        for title, counts in results.items():
            count = counts[row]
            shares = " | ".join(f"{100 * count[column] / count['orders']:.0f} %" for column in COLUMNS)
            lines.append(f"| {row} | {title} | {count['orders']} | {shares} |")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, epilog="Example: python benchmarks/completion.py --rounds 2")
    parser.add_argument("--rounds", type=int, default=1, help="how often each fault strikes each write of each tool")
    parser.add_argument("--json", action="store_true", help="print the counts as JSON")
    options = parser.parse_args()
    print(f"{len(orders_of(options.rounds))} orders for each of {len(CONTENDERS)} contenders", file=sys.stderr)
    results = asyncio.run(measure(options.rounds))
    print(json.dumps(results) if options.json else table(results))


if __name__ == "__main__":
    main()
