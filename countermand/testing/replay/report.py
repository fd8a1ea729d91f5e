"""The result of a replay or a check."""

import json
import textwrap
from collections.abc import Sequence
from difflib import unified_diff
from typing import override

from pydantic import Field, InstanceOf, JsonValue

from countermand.saga.model.types import FrozenModel
from countermand.testing.fault_injection import InjectedFault


class Finding(FrozenModel):
    """Why a test fails.

    Attributes:
        message: The user's message at which it does, if that is known.
        problem: What is wrong, and with which call.
        diff: The expected values, after ``-``, and the actual ones, after ``+``.
        advice: What to repair or to declare.
        error: What the graph has raised, for its traceback.
    """

    message: str = ""
    problem: str
    diff: tuple[str, ...] = ()
    advice: str = ""
    error: InstanceOf[Exception] | None = Field(default=None, exclude=True, repr=False)

    @override
    def __str__(self) -> str:
        lines = [self.message, self.problem, *(f"  {line}" for line in self.diff), self.advice]
        return "\n".join(filter(None, lines))


class RunReport(FrozenModel):
    """One run of a conversation.

    Attributes:
        name: Such as ``lost response at 2 book(item='hotel')``.
        fault: What was injected.
        finding: Its first problem; None if it has passed.
        notes: What it could not test, and differences that fail no test.
        is_skipped: Whether it could test nothing, for the reason in its notes.
    """

    name: str
    fault: InjectedFault = InjectedFault.NONE
    finding: Finding | None = None
    notes: tuple[str, ...] = ()
    is_skipped: bool = False

    @property
    def verdict(self) -> str:
        """``failed``, ``skipped`` or ``passed``."""
        if self.finding:
            return "failed"
        return "skipped" if self.is_skipped else "passed"

    @override
    def __str__(self) -> str:
        details = [str(self.finding), *self.notes] if self.finding else self.notes
        return "\n".join(
            [f"{self.verdict.upper()} {self.name}", *(textwrap.indent(detail, "    ") for detail in details)]
        )


class CheckReport(FrozenModel):
    """The result of ``check``.

    Attributes:
        runs: Its runs, in order.
    """

    runs: tuple[RunReport, ...]

    @property
    def passed(self) -> bool:
        """Whether no run has a finding."""
        return not any(run.finding for run in self.runs)

    @property
    def summary(self) -> str:
        """Such as ``2 failed, 7 passed``."""
        verdicts = [run.verdict for run in self.runs]
        return f"{verdicts.count('failed')} failed, {verdicts.count('passed')} passed"

    @override
    def __str__(self) -> str:
        return "\n".join([*map(str, self.runs), self.summary])


def diff_of(expected: Sequence[str], actual: Sequence[str]) -> tuple[str, ...]:
    """A unified diff of two lists of lines, without line numbers."""
    lines = unified_diff(expected, actual, fromfile="expected", tofile="actual", lineterm="")
    return tuple(line for line in lines if not line.startswith("@@"))


def lines_of(value: JsonValue) -> list[str]:
    """A value as indented JSON, for ``diff_of``; no line for None."""
    return [] if value is None else json.dumps(value, indent=2, ensure_ascii=False, sort_keys=True).splitlines()
