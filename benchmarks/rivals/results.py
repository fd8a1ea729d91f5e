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

KINDS = ("with keys", "without keys")
"""The kinds of providers; ``contenders/providers.py`` is the client of both."""

Verdicts = dict[str, Verdict | None]
"""By the fault's title; None if the library has no such request."""

_UNFINISHED = ("needs a person", "still under way", "blocked")
_ONLY_DIFFERENCES = "Faults that end as they do with keys are left out, but count in the totals."


@dataclass(frozen=True)
class Result:
    """What was measured of one contender.

    Attributes:
        title: Its name, from the first line of its script.
        versions: The versions that the script pins.
        verdicts: By the kind of providers.
        p50_ms: Duration of an order without a fault, one at a time; None if the measurement has failed.
        per_s: Orders per second, several at a time.
    """

    title: str
    versions: list[str]
    verdicts: dict[str, Verdicts]
    p50_ms: float | None
    per_s: float | None

    @classmethod
    def of(cls, script: Path, verdicts: dict[str, Verdicts], speed: Speed | None) -> Result:
        """The result of a contender's script."""
        source = script.read_text("utf-8")
        title = (ast.get_docstring(ast.parse(source)) or script.stem).partition(":")[0]
        versions = re.findall(r'"([\w-]+==[\w.]+)"', source)
        return cls(title, versions, verdicts, speed.p50_ms if speed else None, speed.per_s if speed else None)


def tables(results: Iterable[Result]) -> str:
    """The verdicts and their totals for each kind of providers, and the speeds, in Markdown."""
    columns = list(results)
    with_keys, without_keys = KINDS
    outcomes = _outcomes(columns, with_keys)
    other_outcomes = [row for row in _outcomes(columns, without_keys) if row not in outcomes]
    sections = [
        f"### Providers {with_keys}\n\n{_verdict_tables(columns, with_keys, outcomes)}",
        f"### Providers {without_keys}\n\n{_ONLY_DIFFERENCES}\n",
        _verdict_tables(columns, without_keys, other_outcomes),
    ]
    speeds = _table(["", "p50, ms", "orders/s", "versions"], [_speed(result) for result in columns])
    return "\n".join([*sections, f"### Speed\n\n{speeds}"])


def write_page(results: Mapping[str, Result]) -> None:
    """Replace the generated part of the page."""
    written = PAGE.read_text("utf-8").partition(GENERATED)[0]
    PAGE.write_text(f"{written}{GENERATED}\n{tables(results.values())}", "utf-8")


def _outcomes(results: list[Result], kind: str) -> list[list[str]]:
    return [
        [fault, *(str(result.verdicts[kind][fault] or "n/a") for result in results)]
        for fault in results[0].verdicts[kind]
    ]


def _verdict_tables(results: list[Result], kind: str, outcomes: list[list[str]]) -> str:
    totals = [[result.title, *_totals(result.verdicts[kind])] for result in results]
    return (
        _table(["fault", *(result.title for result in results)], outcomes)
        + "\n"
        + _table(["", "consistent", "effects left", "duplicates", *_UNFINISHED], totals)
    )


def _totals(by_fault: Verdicts) -> list[str]:
    verdicts = [verdict for verdict in by_fault.values() if verdict is not None]
    return [
        f"{sum(verdict.consistent for verdict in verdicts)} of {len(verdicts)}",
        str(sum(len(verdict.remaining) for verdict in verdicts)),
        str(sum(verdict.duplicates for verdict in verdicts)),
        *(str(sum(verdict.ending == ending for verdict in verdicts)) for ending in _UNFINISHED),
    ]


def _speed(result: Result) -> list[str]:
    figures = ["**error**"] * 2 if result.p50_ms is None else [f"{result.p50_ms:.0f}", f"{result.per_s:.1f}"]
    return [result.title, *figures, ", ".join(result.versions) or "this repository"]


def _table(heading: list[str], rows: list[list[str]]) -> str:
    lines = [heading, ["---"] * len(heading), *rows]
    return "".join(f"| {' | '.join(line)} |\n" for line in lines)
