"""The result of a replay or a check."""

import json
import textwrap
from collections.abc import Iterable, Sequence
from difflib import unified_diff
from typing import Self, override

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
        tool: The tool whose declaration is at fault; empty if it is the conversation.
        blames_undo: Whether that tool's undo has not worked.
        error: What the graph has raised, for its traceback.
    """

    message: str = ""
    problem: str
    diff: tuple[str, ...] = ()
    advice: str = ""
    tool: str = ""
    blames_undo: bool = Field(default=False, exclude=True, repr=False)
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
        further: Its other problems.
        notes: What it could not test, and differences that fail no test.
        is_skipped: Whether it could test nothing, for the reason in its notes.
    """

    name: str
    fault: InjectedFault = InjectedFault.NONE
    finding: Finding | None = None
    further: tuple[Finding, ...] = ()
    notes: tuple[str, ...] = ()
    is_skipped: bool = False

    @property
    def findings(self) -> tuple[Finding, ...]:
        """All its problems."""
        return (self.finding, *self.further) if self.finding else ()

    def with_findings(self, findings: Iterable[Finding]) -> Self:
        """Return a copy with these problems, each once."""
        by_problem: dict[str, Finding] = {}
        for each in findings:
            by_problem.setdefault(each.problem, each)
        first, *further = by_problem.values() or [None]
        return self.model_copy(update={"finding": first, "further": tuple(further)})

    @property
    def verdict(self) -> str:
        """``failed``, ``skipped`` or ``passed``."""
        if self.finding:
            return "failed"
        return "skipped" if self.is_skipped else "passed"

    @override
    def __str__(self) -> str:
        return self.text(said={})

    def text(self, said: dict[str, str]) -> str:
        """Describe the run. ``said`` has the advice and the notes of earlier runs, which are not repeated."""
        details: list[str] = []
        for finding in self.findings:
            advice = [said.get(line, line) for line in finding.advice.splitlines()]
            for line in finding.advice.splitlines() if finding.tool else ():
                # An indented line is code, which the line before it introduces.
                if not line.startswith(" "):
                    said.setdefault(line, "Likewise:" if line.endswith(":") else f"Repair it like {finding.tool}.")
            details.append(str(finding.model_copy(update={"advice": "\n".join(advice)})))
        details += [note for note in self.notes if note not in said]
        said.update(dict.fromkeys(self.notes, ""))
        return "\n".join([f"{self.verdict.upper()} {self.name}", *(textwrap.indent(each, "    ") for each in details)])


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
        said: dict[str, str] = {}
        return "\n".join([*(run.text(said) for run in self.runs), self.summary])


def diff_of(expected: Sequence[str], actual: Sequence[str]) -> tuple[str, ...]:
    """A unified diff of two lists of lines, without line numbers."""
    lines = unified_diff(expected, actual, fromfile="expected", tofile="actual", lineterm="")
    return tuple(line for line in lines if not line.startswith("@@"))


def lines_of(value: JsonValue) -> list[str]:
    """A value as indented JSON, for ``diff_of``; no line for None."""
    return [] if value is None else json.dumps(value, indent=2, ensure_ascii=False, sort_keys=True).splitlines()
