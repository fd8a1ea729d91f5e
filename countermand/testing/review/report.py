"""The result of a review: what the tools did, what each promises today, and the open questions."""

import textwrap
from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Literal, override

from countermand.agents.langgraph.transaction.rollback_notices import describe_call
from countermand.saga.model.exception_formatting import counted
from countermand.saga.model.types import FrozenModel
from countermand.testing.replay.observations import ObservedCall
from countermand.testing.review.inventory import Kind

Source = Literal["declaration", "schema", "annotations", "run"]

_WIDTH = 100
_LONGEST_VALUE = 160
_MOST_CHANGES = 4
_COLUMNS = ("tool", "declared as", "refusal", "lost response", "crash", "repeat", "revocation")

_TABLE_LEGEND = (
    "By its declaration, what follows if the provider says no (refusal), the answer never arrives (lost response), "
    "your process dies (crash), the model calls again (repeat), or a finished run is undone later (revocation; "
    '"blindly" is without undoable=).'
)
_QUESTION_LEGEND = (
    "The most harmful come first, and those with * need an answer. Add the others' lines only for a yes, by default "
    "to the tool's decorator. <...> is a blank for you to fill. [...] names the source: your declaration, the tool's "
    "own schema or MCP annotations, or the run."
)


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
        is_required: Whether it fails the review.
        source: What shows the gap, and what the lines are made from.
        tool: The tool that it concerns; empty if it concerns the graph.
        lines: The code to add.
    """

    name: str
    is_required: bool
    question: str
    source: Source
    tool: str = ""
    lines: tuple[str, ...] = ()


class Review(FrozenModel):
    """A graph's tools, its open questions in the order of their harm, and the ``calls`` of a run, if there was one."""

    tools: tuple[ToolPromises, ...]
    questions: tuple[OpenQuestion, ...]
    calls: tuple[ObservedCall, ...] = ()

    @property
    def passed(self) -> bool:
        """Whether no required question is open."""
        return not any(each.is_required for each in self.questions)

    @property
    def verdict(self) -> str:
        """The last lines of a review without a run."""
        required = {each.name for each in self.questions if each.is_required}
        verdict = f"FAILED: {counted(len(required), 'question')} with * to answer." if required else "PASSED."
        return (
            f"{verdict} Nothing was run, and only the tools in a ToolNode or in Countermand(...) were seen.\n"
            "To see what they return and change, and to test the undos, add -m MESSAGE --state MODULE:FUNCTION."
        )

    @override
    def __str__(self) -> str:
        groups = [list(group) for _, group in groupby(self.questions, lambda each: each.name)]
        paragraphs = ["\n".join(_observed(self.calls)), "\n".join(_table(self.tools))]
        if groups:
            paragraphs.append(textwrap.fill(f"Questions. {_QUESTION_LEGEND}", _WIDTH))
        paragraphs += ["\n".join(_paragraph(number, group)) for number, group in enumerate(groups, start=1)]
        return "\n\n".join(filter(None, paragraphs))


def _observed(calls: Sequence[ObservedCall]) -> Iterator[str]:
    """One call for each tool and each kind of outcome."""
    by_outcome: dict[object, ObservedCall] = {}
    for call in calls:
        by_outcome.setdefault((call.tool, call.has_failed, bool(call.changes)), call)
    if calls:
        has_changes = any(call.changes is not None for call in calls)
        yield "Observed in the run:" if has_changes else "Observed in the run (--state would show the changes too):"
    for call in by_outcome.values():
        yield f"  {describe_call(call.tool, call.args)}"
        yield f"    {'failed' if call.has_failed else 'returned'}: {_short(call.answer)}"
        if call.changes is None:
            continue
        verb = "changed" if call.is_alone or not call.changes else "changed, with other calls"
        yield from (f"    {verb}: {_short(each)}" for each in call.changes[:_MOST_CHANGES] or ["nothing"])
        if further := call.changes[_MOST_CHANGES:]:
            yield f"    and {len(further)} more"


def _short(text: str) -> str:
    """A tool's text in one line, without characters that a terminal would obey."""
    line = "".join(each if each.isprintable() else " " for each in text[:_LONGEST_VALUE])
    return line + "…" * (len(text) > _LONGEST_VALUE)


def _table(tools: Sequence[ToolPromises]) -> Iterator[str]:
    rows = [tuple(each.model_dump().values()) for each in tools if each.kind not in {"read", "undeclared"}]
    if rows:
        rows.insert(0, _COLUMNS)
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        yield from ("  ".join(map(str.ljust, row, widths, strict=True)).rstrip() for row in rows)
        yield from textwrap.wrap(_TABLE_LEGEND, _WIDTH)
    if reads := [each.tool for each in tools if each.kind == "read"]:
        yield from textwrap.wrap(f"Reads: {', '.join(reads)}", _WIDTH)


def _paragraph(number: int, group: Sequence[OpenQuestion]) -> Iterator[str]:
    sources = ", ".join(dict.fromkeys(each.source for each in group))
    text = f"{number}.{'*' * group[0].is_required} {group[0].question} [{sources}]"
    yield textwrap.fill(text, _WIDTH, subsequent_indent="   ", break_on_hyphens=False)
    # Tools that need the same lines share them.
    by_answer: dict[tuple[str, ...], list[str]] = {}
    for each in group:
        by_answer.setdefault(each.lines, []).append(each.tool)
    for lines, tools in by_answer.items():
        yield from (f"     # {line}" for line in textwrap.wrap(", ".join(filter(None, tools)), _WIDTH))
        yield from (f"     {line}" for line in lines)
