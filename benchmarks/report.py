"""Run the benchmarks one after the other, and write the performance page and its chart.

Each benchmark prints ``{"rounds": {figure: [its value in each round]}}`` with ``--json``.
"""

import argparse
import json
import math
import os
import platform
import subprocess
import sys
from dataclasses import dataclass
from datetime import UTC, datetime
from html import escape
from importlib.metadata import version
from pathlib import Path
from statistics import median

ROOT = Path(__file__).parents[1]
PAGE, CHART = ROOT / "docs/concepts/performance.md", ROOT / "docs/images/performance.svg"
RAW = ROOT / "build/benchmarks.jsonl"
BEGIN, END = "<!-- `make bench` writes from here -->", "<!-- to here -->"
PACKAGES = ("countermand", "temporalio", "temporalio-langgraph", "langgraph", "langchain", "fastmcp", "redis")


@dataclass(frozen=True)
class Figure:
    """A ratio that a benchmark reports: Countermand's value divided by its peer's."""

    title: str
    command: str
    key: str
    aim: float | None = None

    @property
    def is_rate(self) -> bool:
        """Whether more is better."""
        return "throughput" in self.key

    def verdict(self, ratio: float) -> str:
        """The aim, and whether this ratio misses it."""
        if self.aim is None:
            return ""
        met = ratio >= self.aim if self.is_rate else ratio <= self.aim
        return f"{'≥' if self.is_rate else '≤'} {self.aim:g}{'' if met else ', **missed**'}"


FIGURES = (
    Figure("Your own graph: latency", "own_graph.py", "p50_ratio"),
    Figure("Your own graph: added latency, against DBOS", "own_graph.py", "added_vs_dbos", 1),
    Figure("The same with 3 writes", "own_graph.py --writes 3", "added_vs_dbos", 1.6),
    Figure("The same with a 300 ms model", "own_graph.py --model-ms 300", "added_vs_dbos"),
    Figure("Your own graph: throughput", "own_graph.py", "throughput_ratio"),
    Figure("Step 500 of a saga: latency", "long_saga.py", "step_ratio", 1.2),
    Figure("Guarding your own graph: time at the start", "startup.py", "import_ratio", 0.5),
    Figure("A plan: latency", "saga.py", "p50_ratio"),
    Figure("A plan: throughput", "saga.py", "throughput_ratio"),
    Figure("A batch, instant model: throughput", "batch.py", "throughput_ratio", 0.7),
    Figure("A batch, 500 ms model: throughput", "batch.py --model-ms 500 --concurrency 6", "throughput_ratio", 0.95),
    Figure("A chat among waiting sagas: p95", "waiting.py", "p95_ratio", 1.2),
    Figure("Context over MCP: latency", "context_cache.py", "mcp_p50_ratio", 1.3),
    Figure("Locks on separate keys: throughput", "contention.py", "locked_throughput_ratio", 0.7),
    Figure("A free lock: latency", "contention.py", "lock_ratio", 1),
    Figure("Searching many orders: latency", "order_list.py", "worst_ratio", 2),
)

Results = dict[Figure, list[float]]


def measure(options: list[str], *, resume: bool) -> Results:
    """Run each benchmark once, and keep what it printed in ``build/benchmarks.jsonl``."""
    commands = {figure: " ".join([figure.command, *options]) for figure in FIGURES}
    RAW.parent.mkdir(exist_ok=True)
    with RAW.open("a+" if resume else "w+", encoding="utf-8") as raw:
        raw.seek(0)
        rounds = {printed["command"]: printed["rounds"] for printed in map(json.loads, raw)}
        left = [command for command in dict.fromkeys(commands.values()) if command not in rounds]
        for number, command in enumerate(left, start=1):
            print(f"[{number}/{len(left)}] {command}", file=sys.stderr)
            program = [sys.executable, *f"benchmarks/{command}".split(), "--json"]
            printed = json.loads(subprocess.check_output(program, cwd=ROOT))  # noqa: S603 - our own scripts
            print(json.dumps({"command": command, **printed}), file=raw, flush=True)
            rounds[command] = printed["rounds"]
    return {figure: rounds[command][figure.key] for figure, command in commands.items()}


def table(results: Results) -> str:
    """The results as Markdown."""
    rows = (
        f"| {figure.title} | **{median(ratios):.2f}** | {min(ratios):.2f} to {max(ratios):.2f} "
        f"| {figure.verdict(median(ratios))} | `{figure.command}` |"
        for figure, ratios in results.items()
    )
    return "\n".join(
        ["| | ratio | range of the rounds | aim | `benchmarks/` |", "| --- | ---: | --- | --- | --- |", *rows]
    )


def chart(results: Results) -> str:
    """The results as SVG: each figure's speed relative to its peer, on a logarithmic axis."""

    def x(speed: float) -> int:
        return round(580 + 95 * math.log2(min(max(speed, 0.25), 4)))

    height = 26 * len(results) + 44
    shapes = [
        f'<path d="M{x(speed)} 28V{height - 8}" stroke="{"#555" if speed == 1 else "#ddd"}"/>'
        f'<text x="{x(speed)}" y="20" text-anchor="middle">{label}</text>'
        for speed, label in ((0.25, "a quarter"), (0.5, "half"), (1, "peer's speed"), (2, "twice"), (4, "4 times"))
    ]
    for row, (figure, ratios) in enumerate(results.items()):
        speeds, y = [ratio if figure.is_rate else 1 / ratio for ratio in ratios], 46 + 26 * row
        shapes.append(
            f'<text x="12" y="{y + 4}">{escape(figure.title)}</text>'
            f'<path d="M{x(min(speeds))} {y}H{x(max(speeds))}" stroke="#9db8dd" stroke-width="4"/>'
            f'<circle cx="{x(median(speeds))}" cy="{y}" r="5" fill="#1f4e96"/>'
        )
    frame = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 810 {height}" style="font: 13px sans-serif">'
    return "\n".join([frame, '<rect width="100%" height="100%" fill="#fff"/>', *shapes, "</svg>\n"])


def publish(results: Results, options: list[str]) -> None:
    """Write the chart, and replace the generated part of the page."""
    conditions = (
        f"From one run of `{' '.join(['benchmarks/report.py', *options])}` on {datetime.now(UTC):%Y-%m-%d}: "
        f"{platform.system()}, {os.cpu_count()} cores, Python {platform.python_version()},\n"
        + ",\n".join(f"{package} {version(package)}" for package in PACKAGES)
    )
    before, _, rest = PAGE.read_text("utf-8").partition(BEGIN)
    PAGE.write_text(f"{before}{BEGIN}\n\n{table(results)}\n\n{conditions}.\n\n{END}{rest.partition(END)[2]}", "utf-8")
    CHART.write_text(chart(results), "utf-8")


def main() -> None:
    """Measure and publish."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true", help="run shorter rounds")
    parser.add_argument("--resume", action="store_true", help="keep the results of a run that was interrupted")
    arguments = parser.parse_args()
    options = ["--quick"] if arguments.quick else []
    results = measure(options, resume=arguments.resume)
    publish(results, options)
    print(table(results))


if __name__ == "__main__":
    main()
