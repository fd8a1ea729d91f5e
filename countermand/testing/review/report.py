"""The result of a review: what each tool promises today, and the open questions."""

import textwrap
from collections.abc import Iterator, Sequence
from itertools import groupby
from pathlib import Path
from typing import override

from countermand.saga.model.exception_formatting import counted
from countermand.saga.model.types import FrozenModel
from countermand.testing.review.inventory import Kind

_WIDTH = 100
_COLUMNS = ("tool", "declared as", "refusal", "lost response", "crash", "repeat", "revocation")


class ToolPromises(FrozenModel):
    """What happens to a tool's call after each kind of trouble, by its declaration."""

    tool: str
    kind: Kind
    refusal: str = ""
    lost_response: str = ""
    crash: str = ""
    repeat: str = ""
    revocation: str = ""


class OpenQuestion(FrozenModel):
    """A gap in the declarations.

    Attributes:
        name: The kind of gap, such as ``undeclared``.
        is_required: Whether it fails the check.
        tool: The tool that it concerns; empty if it concerns the graph.
        place: The file and the line of that tool.
        evidence: What the code shows.
        lines: The code to add.
    """

    name: str
    is_required: bool
    question: str
    tool: str = ""
    place: str = ""
    evidence: str = ""
    lines: tuple[str, ...] = ()


class Review(FrozenModel):
    """A graph's tools, and its open questions in the order of their harm."""

    tools: tuple[ToolPromises, ...]
    questions: tuple[OpenQuestion, ...]

    @property
    def passed(self) -> bool:
        """Whether no required question is open."""
        return not any(each.is_required for each in self.questions)

    @override
    def __str__(self) -> str:
        groups = [list(group) for _, group in groupby(self.questions, lambda each: each.name)]
        required = [group for group in groups if group[0].is_required]
        paragraphs = [_table(self.tools)]
        # The optional questions depend on the answers to the others, and would bury them.
        for number, group in enumerate(required or groups, start=1):
            paragraphs.append("\n".join(_paragraph(number, group)))

        if required:
            paragraphs.append(
                f"FAILED: {counted(len(required), 'question')} to answer. Then run this again for the rest."
            )
        else:
            paragraphs.append(
                f"PASSED, with {counted(len(groups), 'question')} to consider. Add the lines where you answer yes.\n"
                "Then test the undos on a test system: add -m MESSAGE --state MODULE:FUNCTION."
            )
        return "\n\n".join(filter(None, paragraphs))


def _table(tools: Sequence[ToolPromises]) -> str:
    rows = [tuple(each.model_dump().values()) for each in tools if each.kind != "read"]
    lines: list[str] = []
    if rows:
        rows.insert(0, _COLUMNS)
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        lines = ["  ".join(map(str.ljust, row, widths, strict=True)).rstrip() for row in rows]
    if reads := [each.tool for each in tools if each.kind == "read"]:
        lines += textwrap.wrap(f"Reads: {', '.join(reads)}", _WIDTH)
    return "\n".join(lines)


def _paragraph(number: int, group: Sequence[OpenQuestion]) -> Iterator[str]:
    first, *further = group[0].question.split("\n")
    for text in (f"{number}. {first}", *(f"   {each}" for each in further)):
        yield textwrap.fill(text, _WIDTH, subsequent_indent="   ", break_on_hyphens=False)
    # Tools that need the same lines share them.
    by_answer: dict[tuple[str, tuple[str, ...]], list[OpenQuestion]] = {}
    for each in group:
        by_answer.setdefault((each.evidence, each.lines), []).append(each)
    for (evidence, lines), same in by_answer.items():
        title = ": ".join(filter(None, [", ".join(_title(each) for each in same if each.tool), evidence]))
        yield from (f"     # {line}" for line in textwrap.wrap(title, _WIDTH))
        yield from (f"     {line}" for line in lines)


def _title(question: OpenQuestion) -> str:
    return f"{question.tool} ({Path(question.place).name})" if question.place else question.tool
