"""What was measured of each contender, and the tables of ``docs/concepts/rivals.md``."""

import ast
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from speed import Speed
from verdict import Verdict

PAGE = Path(__file__).parents[2] / "docs/concepts/rivals.md"
GENERATED = "<!-- 'python benchmarks/rivals/compare.py' generates everything below. -->\n"


@dataclass(frozen=True)
class Result:
    """What was measured of one contender.

    Attributes:
        title: Its name, from the first line of its script.
        versions: The versions that the script pins.
        verdicts: By the fault's title; None if the library has no such request.
        p50_ms: Duration of an order without a fault, one at a time.
        per_s: Orders per second, several at a time.
    """

    title: str
    versions: list[str]
    verdicts: dict[str, Verdict | None]
    p50_ms: float
    per_s: float

    @classmethod
    def of(cls, script: Path, verdicts: dict[str, Verdict | None], speed: Speed) -> "Result":
        """The result of a contender's script."""
        source = script.read_text("utf-8")
        title = (ast.get_docstring(ast.parse(source)) or script.stem).partition(":")[0]
        return cls(title, re.findall(r'"([\w-]+==[\w.]+)"', source), verdicts, speed.p50_ms, speed.per_s)


def tables(results: Iterable[Result]) -> str:
    """The verdicts by fault, and the totals and speed by contender, in Markdown."""
    columns = list(results)
    outcomes = [[fault, *(str(result.verdicts[fault] or "n/a") for result in columns)] for fault in columns[0].verdicts]
    return (
        _table(["fault", *(result.title for result in columns)], outcomes)
        + "\n"
        + _table(
            ["", "consistent", "effects left", "duplicates", "blocked", "p50, ms", "orders/s", "versions"],
            [[result.title, *_totals(result), ", ".join(result.versions) or "this repository"] for result in columns],
        )
    )


def write_page(results: Mapping[str, Result]) -> None:
    """Replace the generated part of the page."""
    written = PAGE.read_text("utf-8").partition(GENERATED)[0]
    PAGE.write_text(f"{written}{GENERATED}\n{tables(results.values())}", "utf-8")


def _totals(result: Result) -> list[str]:
    verdicts = [verdict for verdict in result.verdicts.values() if verdict is not None]
    return [
        f"{sum(verdict.consistent for verdict in verdicts)} of {len(verdicts)}",
        str(sum(len(verdict.remaining) for verdict in verdicts)),
        str(sum(verdict.duplicates for verdict in verdicts)),
        str(sum(verdict.blocked for verdict in verdicts)),
        f"{result.p50_ms:.0f}",
        f"{result.per_s:.1f}",
    ]


def _table(heading: list[str], rows: list[list[str]]) -> str:
    lines = [heading, ["---"] * len(heading), *rows]
    return "".join(f"| {' | '.join(line)} |\n" for line in lines)
