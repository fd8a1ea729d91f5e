"""A tool's metadata without its code, so that a workflow replays on any worker, even after the tool changes."""

import re
from dataclasses import fields
from operator import not_
from typing import Any, NoReturn, cast

from pydantic import Field, RootModel, TypeAdapter

from countermand.saga.model.tool_options import UndoBy
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import (
    EffectKind,
    JsonObject,
    StoredModel,
)

AnyObject = RootModel[JsonObject]

_OF_MODELS = {"args", "result", "description", "money"}
"""The fields of a ``ToolSpec`` that are pydantic models, need one, or are only for a language model to read."""

# The fields of a ``ToolSpec`` that a workflow needs. The others, such as its functions, have ``repr=False``.
_DATA = [field for field in fields(ToolSpec) if field.repr and field.name not in _OF_MODELS]
_ADAPTERS = {field.name: TypeAdapter[Any](cast("Any", field.type)) for field in _DATA if field.name != "undo_by"}

_UNDO_FLAGS = {
    "undoes_by_key": UndoBy.KEY,
    "undoes_by_id": UndoBy.ID,
    "undoes_by_reference": UndoBy.REFERENCE,
    "rejects_late_calls": UndoBy.FENCED_KEY,
}
"""The names under which ``undo_by`` is stored. A fenced key has the first and the last."""

_FUNCTIONS = ("undo", "undoable", "probe", "price", "owns", "compute_locks")

_END_OF_SENTENCE = re.compile(r"[.!](?:\s+(?=[A-Z])|\s*$)|\n\s*\n")
_PLAIN_SENTENCE = re.compile(r"(?:[^\W_]|[ '’-]){1,80}")  # noqa: RUF001 - an apostrophe
"""Without commas: "Book a flight, a hotel or a car" does not say what one call has done."""

NO_UNDO = "nothing: it can't be undone, and all earlier steps become final"
"""How ``describe_undo`` describes an irreversible tool."""


class ToolDescriptor(StoredModel):
    """A serializable tool: its non-default ``options``, its ``functions`` by name, what it does, and its undo."""

    options: JsonObject
    functions: tuple[str, ...]
    undo: str
    purpose: str = Field(default="", exclude_if=not_)

    @property
    def is_readable(self) -> bool:
        """Whether this release knows all its options. Another one may have written it."""
        return self.options.keys() <= _ADAPTERS.keys() | _UNDO_FLAGS.keys()

    def as_tool(self) -> ToolSpec:
        """Build a ``ToolSpec`` with stub functions, for a workflow, which only schedules them by name."""

        def runs_elsewhere(*_args: object) -> NoReturn:
            raise NotImplementedError("a described tool has no code")

        # A request for approval says what the undo does, and takes that from the undo's docstring.
        runs_elsewhere.__doc__ = self.undo
        options: dict[str, Any] = dict.fromkeys(("forward", *self.functions), runs_elsewhere)
        for name, value in self.options.items():
            if name not in _UNDO_FLAGS:
                options[name] = _ADAPTERS[name].validate_python(value)
        flagged = [undo_by for name, undo_by in _UNDO_FLAGS.items() if self.options.get(name)]
        options["undo_by"] = flagged[-1] if flagged else UndoBy.VALUES
        # Without ``dynamic``, the saga would insist on the very tool object that its worker serves.
        return ToolSpec(description=self.purpose, args=AnyObject, result=AnyObject, dynamic=True, **options)


def describe(tool: ToolSpec) -> ToolDescriptor:
    """Return a tool's serializable description, which is all that a workflow needs."""
    options: JsonObject = {}
    for field in _DATA:
        value = getattr(tool, field.name)
        if field.name == "undo_by":
            unfenced = UndoBy.KEY if tool.undoes_by_key else value
            options |= {name: True for name, undo_by in _UNDO_FLAGS.items() if undo_by is unfenced}
        elif value not in (field.default, {}):
            options[field.name] = _ADAPTERS[field.name].dump_python(value, mode="json")
        # This is its place in what every release has stored.
        if field.name == "idempotent" and tool.undo_by is UndoBy.FENCED_KEY:
            options["rejects_late_calls"] = True
    functions = tuple(name for name in _FUNCTIONS if getattr(tool, name))
    return ToolDescriptor(options=options, functions=functions, undo=describe_undo(tool), purpose=purpose_of(tool))


def purpose_of(tool: ToolSpec) -> str:
    """What a tool does, as in "book a flight": its description's first sentence, if that is short and only words."""
    words = _END_OF_SENTENCE.split(tool.description.strip(), maxsplit=1)[0].split()
    if not _PLAIN_SENTENCE.fullmatch(" ".join(words)) or words == [tool.name]:
        return ""
    first, *others = words
    return " ".join([first.lower() if first.istitle() else first, *others])


def describe_undo(tool: ToolSpec) -> str:
    """What undoing a call does: the first line of the compensation's docstring."""
    if tool.effect is EffectKind.IRREVERSIBLE:
        return NO_UNDO
    if tool.undo is None:
        return "nothing: it only reads"
    if tool.undo.__doc__:
        return tool.undo.__doc__.strip().partition("\n")[0]
    # A lambda is named after its tool, as in ``pay.undo``, which would tell an approver nothing.
    if tool.undo_name is None or tool.undo_name == f"{tool.name}.undo":
        return "it can be undone"
    return tool.undo_name
