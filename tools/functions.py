"""Calls the functions of a declaration: sync or async, and with the values that their parameters name."""

import inspect
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Self, cast, get_type_hints

from pydantic import BaseModel, RootModel

from countermand.saga.execution.attempts import call_in_thread, in_thread
from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.ids import KEY, ORIGINAL_KEY
from countermand.saga.model.types import JsonObject, StepContext

Function = Callable[..., object]


async def call_function(function: Function, /, *args: object, **kwargs: object) -> object:
    """Call a function, in a thread unless it is async. Awaits what it returns, as a lambda may return a coroutine."""
    return await _result_of(partial(function, *args, **kwargs), in_thread)


async def call_tool_function(function: Function, /, *args: object) -> object:
    """Like ``call_function``, for the whole code of a tool's call. Raises as ``await_call``."""
    return await _result_of(partial(function, *args), call_in_thread)


async def _result_of(call: Callable[[], object], in_a_thread: Callable[[Function], Awaitable[object]]) -> object:
    returned = call() if inspect.iscoroutinefunction(call) else await in_a_thread(call)
    while inspect.isawaitable(returned):
        returned = await returned
    return returned


def hints_of(function: Function) -> dict[str, object]:
    """A function's annotations; empty if they can't be evaluated, such as names that only type checkers import."""
    with suppress(NameError, TypeError):
        return get_type_hints(function)
    return {}


@dataclass(frozen=True)
class Callback:
    """An undo, probe or price function. ``sources`` maps each of its parameters to the name of the value to pass."""

    function: Function
    sources: Mapping[str, str]

    @classmethod
    def of(cls, function: Function, offered: Collection[str], args: type, *, role: str) -> Self:
        """Match parameters with the ``offered`` names. Raises ``ToolDeclarationError``, which begins with ``role``."""
        if not callable(function) or inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise ToolDeclarationError(f"{role} must be a function, not {function!r:.60}")
        hints, sources = hints_of(function), dict[str, str]()
        for name, parameter in inspect.signature(function).parameters.items():
            if parameter.kind in {parameter.VAR_KEYWORD, parameter.VAR_POSITIONAL}:
                continue
            by_type = "call" if hints.get(name) is StepContext else "args" if hints.get(name) is args else None
            source = next((source for source in (name, name.lstrip("_")) if source in offered), by_type or name)
            if source in offered and parameter.kind is not parameter.POSITIONAL_ONLY:
                sources[name] = source
            elif parameter.default is parameter.empty:
                raise ToolDeclarationError(
                    f"{role} asks for {name!r}, but may run in another process, which has only what was recorded: "
                    f"name its parameters after {', '.join(sorted(offered))}"
                )
        return cls(function, sources)

    @property
    def needs(self) -> set[str]:
        """The names of the values that it asks for."""
        return set(self.sources.values())

    def hint(self, source: str) -> object:
        """Return the annotation of the parameter that receives the value named ``source``, or None."""
        hints = hints_of(self.function)
        return next((hints.get(name) for name, given in self.sources.items() if given == source), None)

    async def __call__(self, values: Mapping[str, object]) -> object:
        """Call it with the values that it asks for."""
        return await call_function(self.function, **{name: values[source] for name, source in self.sources.items()})


# The values that a callback can ask for.


def arguments_of(args: BaseModel) -> dict[str, object]:
    """A call's arguments by name."""
    return dict(cast("RootModel[JsonObject]", args).root) if isinstance(args, RootModel) else dict(iter(args))


def defaults_of(model: type[BaseModel]) -> Mapping[str, object]:
    """All arguments, each with its value if a call omits it. A model fills in its defaults; a JSON schema does not."""
    if not issubclass(model, RootModel):
        return dict.fromkeys(model.model_fields)
    fields: dict[str, dict[str, object] | bool] = model.model_json_schema().get("properties", {})
    return {name: field.get("default") if isinstance(field, dict) else None for name, field in fields.items()}


def values_for(args: BaseModel, call: StepContext | None = None) -> dict[str, object]:
    """Return the values that a callback can request by name. An argument ``key`` or ``principal`` takes priority."""
    values = {**defaults_of(type(args)), **arguments_of(args), "args": args, "call": call}
    if call is None:
        return values
    values = {"reference": call.reference, "undo_reference": call.undo_reference, **values}
    return {"key": call.step_key, ORIGINAL_KEY: call.step_key, KEY: call.key, "principal": call.principal, **values}


def field_of(result: object, name: str) -> object:
    """A field of a call's result, which may be a mapping."""
    return cast("Mapping[str, object]", result)[name] if isinstance(result, Mapping) else getattr(result, name)
