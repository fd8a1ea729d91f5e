"""A tool without its code. A workflow that is given one replays on any worker, and after the tool has changed."""

from dataclasses import MISSING, fields
from operator import not_
from typing import Any, NoReturn, cast

from pydantic import Field, RootModel, TypeAdapter
from typing_extensions import override

from countermand.saga.model.tool import AnyTool, Tool
from countermand.saga.model.types import Frozen, JsonObject
from countermand.saga.policy.approvals import describe_undo

AnyObject = RootModel[JsonObject]

_OF_MODELS = {"args", "result", "description", "money"}
"""A described tool has no models, and ``money`` needs a field of the result's."""

# Functions are the fields that a tool's repr leaves out.
_DATA = [field for field in fields(Tool) if field.repr and field.init and field.name not in _OF_MODELS]
_ADAPTERS = {field.name: TypeAdapter[Any](cast("Any", field.type)) for field in _DATA}


class DescribedTool(Frozen):
    """A tool's ``options`` that are not the defaults, which ``functions`` it has, and what its undo does.

    It has the JSON schema of its ``result`` only where that may be simulated.
    """

    options: JsonObject
    functions: tuple[str, ...]
    undo: str
    result: JsonObject = Field(default={}, exclude_if=not_)

    def as_tool(self) -> AnyTool:
        """The tool for a workflow, which only schedules its functions by name."""

        def runs_elsewhere(*_args: object) -> NoReturn:
            raise NotImplementedError("a described tool has no code")

        runs_elsewhere.__doc__ = self.undo
        options: dict[str, Any] = dict.fromkeys(("forward", *self.functions), runs_elsewhere)
        options |= {name: _ADAPTERS[name].validate_python(value) for name, value in self.options.items()}
        result = _with_schema(self.result) if self.result else AnyObject
        return Tool(description="", args=AnyObject, result=result, dynamic=True, **options)


def _with_schema(schema: JsonObject) -> type[AnyObject]:
    class Result(AnyObject):
        @classmethod
        @override
        def model_json_schema(cls, *_args: object, **_kwargs: object) -> JsonObject:
            return schema

    return Result


def describe(tool: AnyTool, result: JsonObject | None = None) -> DescribedTool:
    """All that a workflow needs to know about a tool."""
    options = {
        field.name: _ADAPTERS[field.name].dump_python(value, mode="json")
        for field in _DATA
        if (value := getattr(tool, field.name))
        != (field.default if field.default_factory is MISSING else field.default_factory())
    }
    functions = tuple(name for name in ("undo", "probe", "price") if getattr(tool, name))
    return DescribedTool(options=options, functions=functions, undo=describe_undo(tool), result=result or {})
