"""Run the benchmarks one after the other, and write the table of the performance page.

Each benchmark prints ``{"rounds": {figure: [its value in each round]}}`` with ``--json``.
"""

import argparse
import json
import os
import platform
import subprocess
import sys
from dataclasses import dataclass
from datetime import UTC, datetime
from importlib.metadata import version
from pathlib import Path
from statistics import median

ROOT = Path(__file__).parents[1]
PAGE = ROOT / "docs/concepts/performance.md"
RAW = ROOT / "build/benchmarks.jsonl"
BEGIN, END = "<!-- `make bench` writes from here -->", "<!-- to here -->"
PACKAGES = ("countermand", "temporalio", "temporalio-langgraph", "langgraph", "langchain", "fastmcp", "redis")

PAGE_COLUMNS = ("figure", "median", "rounds", "`benchmarks/`")
ALL_COLUMNS = (*PAGE_COLUMNS, "aim", "floor")
"""Aims and floors guide the work on speed, and tell a user nothing. So only the terminal shows them."""


@dataclass(frozen=True)
class Figure:
    """A figure that a benchmark reports. Without a ``unit``, it is Countermand's value divided by its peer's.

    ``floor`` is the key of the same ratio for the libraries alone, without any of Countermand's code.
    """

    title: str
    command: str
    key: str
    aim: float | None = None
    unit: str = ""
    floor: str = ""

    @property
    def is_rate(self) -> bool:
        """Whether more is better."""
        return "throughput" in self.key

    def verdict(self, value: float) -> str:
        """The aim, and whether this value misses it."""
        if self.aim is None:
            return ""
        met = value >= self.aim if self.is_rate else value <= self.aim
        return f"{'≥' if self.is_rate else '≤'} {self.aim:g}{'' if met else ', **missed**'}"


def _operation(title: str, key: str) -> tuple[Figure, Figure]:
    usual = Figure(title, "operations.py", f"{key}_usual_s", unit="s")
    return usual, Figure("The same at ten times the size", "operations.py", f"{key}_tenfold_s", unit="s")


def _own_graph(title: str, key: str, aim: float | None = None, options: str = "") -> Figure:
    return Figure(title, f"own_graph.py {options}".strip(), key, aim, floor=f"floor_{key}")


SECTIONS = {
    "Your own graph": (
        _own_graph("Latency", "p50_ratio", 0.45),
        _own_graph("Throughput", "throughput_ratio", 1.5),
        _own_graph("Added latency, against DBOS", "added_vs_dbos", 1.15),
        _own_graph("The same with 3 writes", "added_vs_dbos", 1.5, "--writes 3"),
        _own_graph("The same with a 300 ms model", "added_vs_dbos", options="--model-ms 300"),
        Figure("Time at the start", "startup.py", "import_ratio", 0.5),
    ),
    "Large inputs": (
        Figure("Step 500 of a saga: latency", "long_saga.py", "step_ratio", 1.2),
        Figure("Turn 650 of a chat: growth of processor time", "long_conversation.py", "growth_ratio", 1),
        Figure("The same in milliseconds, not as a factor", "long_conversation.py", "added_ratio", 1),
        Figure("An argument of 240 kB: processor time", "large_argument.py", "accepted_cpu_ratio", 2),
        Figure("Refusing one of 5 MB: processor time", "large_argument.py", "refused_cpu_ratio", 2),
        Figure("The first of 100,000 lines starts after", "large_batch.py", "first_line_s", 3, unit="s"),
        Figure("Its command's memory", "large_batch.py", "peak_mb", unit="MB"),
        Figure("That memory, against 10,000 lines", "large_batch.py", "memory_ratio", 1.1),
        Figure("Searching many orders: latency", "order_list.py", "worst_ratio", 2),
    ),
    "Batches, workflows and locks": (
        Figure("A batch, instant model: throughput", "batch.py --lines 192", "throughput_ratio", 0.75),
        Figure(
            "A batch, 500 ms model: throughput",
            "batch.py --model-ms 500 --concurrency 6 --lines 18",
            "throughput_ratio",
            0.95,
        ),
        Figure("A workflow: latency", "saga.py --quick", "p50_ratio"),
        Figure("A workflow: throughput", "saga.py --quick", "throughput_ratio"),
        Figure("A chat among waiting sagas: p95", "waiting.py --quick", "p95_ratio", 1.2),
        Figure("Locks on separate keys: throughput", "contention.py --quick", "locked_throughput_ratio", 0.7),
        Figure("A free lock: latency", "contention.py --quick", "lock_ratio", 1),
    ),
    "Commands and MCP": (
        Figure("`saga list`", "commands.py", "saga_list_ratio", 3, floor="floor_ratio"),
        Figure("`saga show`", "commands.py", "saga_show_ratio", 3, floor="floor_ratio"),
        Figure("`batch status`", "commands.py", "batch_status_ratio", 3, floor="floor_ratio"),
        Figure("`batch run --help`", "commands.py", "batch_run_help_ratio", 1),
        Figure("Context over MCP: latency", "context_cache.py", "mcp_p50_ratio", 1.15, floor="floor_ratio"),
    ),
    "Operations": (
        *_operation("The page's lists, with 20 sagas", "lists"),
        *_operation("A revocation's preview of 20 sagas", "preview"),
        *_operation("`batch report` of 20 lines", "batch_export"),
        *_operation("`audit export` of 200 sagas", "audit_export"),
        *_operation("`audit verify` of 200 sagas", "audit_verify"),
        *_operation("A replay with 3 writes", "replay"),
        *_operation("`countermand check` with 1 write and 1 kind of fault", "check"),
    ),
}
FIGURES = [figure for figures in SECTIONS.values() for figure in figures]

Results = dict[Figure, dict[str, list[float]]]
"""For each figure, the rounds of everything that its benchmark has reported."""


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
    return {figure: rounds[command] for figure, command in commands.items()}


def cells_of(figure: Figure, rounds: dict[str, list[float]]) -> dict[str, str]:
    """A figure's cell in each column."""
    values = rounds[figure.key]
    digits = 0 if figure.unit == "MB" else 2
    return {
        "figure": figure.title,
        "median": f"**{median(values):.{digits}f}** {figure.unit}".strip(),
        "rounds": f"{min(values):.{digits}f} to {max(values):.{digits}f}",
        "`benchmarks/`": f"`{figure.command}`",
        "aim": figure.verdict(median(values)),
        "floor": f"{median(rounds[figure.floor]):.2f}" if figure.floor else "",
    }


def table(results: Results, columns: tuple[str, ...]) -> str:
    """The results as Markdown."""
    rows = [list(columns), ["---"] * len(columns)]
    for section, figures in SECTIONS.items():
        rows.append([f"**{section}**"] + [""] * (len(columns) - 1))
        for figure in figures:
            cells = cells_of(figure, results[figure])
            rows.append([cells[column] for column in columns])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def publish(results: Results, options: list[str]) -> None:
    """Replace the generated part of the page."""
    conditions = (
        f"From one run of `{' '.join(['benchmarks/report.py', *options])}` on {datetime.now(UTC):%Y-%m-%d}: "
        f"{platform.system()}, {os.cpu_count()} cores, Python {platform.python_version()},\n"
        + ",\n".join(f"{package} {version(package)}" for package in PACKAGES)
    )
    before, _, rest = PAGE.read_text("utf-8").partition(BEGIN)
    figures = table(results, PAGE_COLUMNS)
    PAGE.write_text(f"{before}{BEGIN}\n\n{figures}\n\n{conditions}.\n\n{END}{rest.partition(END)[2]}", "utf-8")


def main() -> None:
    """Measure and publish."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true", help="run shorter rounds")
    parser.add_argument("--resume", action="store_true", help="keep the results of a run that was interrupted")
    arguments = parser.parse_args()
    options = ["--quick"] if arguments.quick else []
    results = measure(options, resume=arguments.resume)
    publish(results, options)
    print(table(results, ALL_COLUMNS))


if __name__ == "__main__":
    main()
