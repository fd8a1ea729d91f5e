"""Calls the functions of a declaration: sync or async, and with the values that their parameters name.

An undo may run in another process, long after its call, so it can only get values that the saga has recorded. It names
the values that it needs, as a pytest test names its fixtures::

    undo=lambda seat, call_key: ...    gets the call's argument ``seat``, and the key that the call had

``ToolCallback.of`` matches the names when the tool is declared, so that a misspelled one does not fail in a rollback.
"""

import inspect
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Self, cast, get_type_hints

from pydantic import BaseModel, RootModel

from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.ids import KEY, ORIGINAL_KEY
from countermand.saga.model.types import JsonObject, StepContext
from countermand.saga.pipeline.attempts import in_thread

Function = Callable[..., object]

CALL_KEY = "call_key"
"""The parameter that gets the idempotency key which the call had."""

UNDO_KEY = "undo_key"
"""The parameter that gets an undo's own idempotency key."""

IS_TOOL = "countermand_is_tool"
"""The attribute that marks a function which calls a LangChain tool, and so has that tool's parameters."""

_KEYS_OF_TOOLS = {ORIGINAL_KEY: CALL_KEY, KEY: UNDO_KEY}
"""The names that providers use for the two keys, each with ours. They count only if the undo is a LangChain tool: that
may be a third party's, whose parameters the user can't rename."""


class UnknownParameter(ToolDeclarationError):
    """A function of a declaration has a required parameter for which the saga has no value.

    Attributes:
        role: Which function it is, such as "tool 'book': its undo".
        parameter: The parameter's name.
    """

    def __init__(self, role: str, parameter: str, offered: Collection[str]) -> None:
        super().__init__(
            f"{role} asks for {parameter!r}, but may run in another process, which has only what was recorded: "
            f"name its parameters after {', '.join(sorted(offered))}"
        )
        self.role = role
        self.parameter = parameter


async def call_function(function: Function, /, *args: object, **kwargs: object) -> object:
    """Call a function, in a thread unless it is async. Awaits what it returns, as a lambda may return a coroutine."""
    call = partial(function, *args, **kwargs)
    if inspect.iscoroutinefunction(call):
        returned = call()
    else:
        # Sync code would block the worker's event loop.
        returned = await in_thread(call)
    while inspect.isawaitable(returned):
        returned = await returned
    return returned


def hints_of(function: Function) -> dict[str, object]:
    """A function's annotations; empty if they can't be evaluated, such as names that only type checkers import."""
    with suppress(NameError, TypeError):
        return get_type_hints(function)
    return {}


@dataclass(frozen=True)
class ToolCallback:
    """An undo, probe or price function. ``sources`` maps each of its parameters to the name of the value to pass."""

    function: Function
    sources: Mapping[str, str]

    @classmethod
    def of(cls, function: Function, offered: Collection[str], args: type, *, role: str) -> Self:
        """Match a function's parameters with the names of the values that it can get.

        Args:
            function: The user's function.
            offered: The names of those values.
            args: The model of the tool's arguments.
            role: How an error's message begins, such as "tool 'book': its undo".

        Raises:
            ToolDeclarationError: It is not a function, or it has a required parameter that can't be filled.
        """
        # Calling a generator function would run none of its code.
        is_generator = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
        if is_generator or not callable(function):
            raise ToolDeclarationError(f"{role} must be a function, not {function!r:.60}")

        sources: dict[str, str] = {}
        for name, parameter in inspect.signature(function).parameters.items():
            if parameter.kind in {parameter.VAR_KEYWORD, parameter.VAR_POSITIONAL}:
                continue
            source = _source_of(function, name, offered, args)
            if source in offered and parameter.kind is not parameter.POSITIONAL_ONLY:
                sources[name] = source
            elif parameter.default is parameter.empty:
                raise UnknownParameter(role, name, offered)
        return cls(function, sources)

    @property
    def needs(self) -> set[str]:
        """The names of the values that the function asks for."""
        return set(self.sources.values())

    def hint(self, source: str) -> object:
        """Return the annotation of the parameter that receives the value named ``source``, or None."""
        hints = hints_of(self.function)
        for parameter, its_source in self.sources.items():
            if its_source == source:
                return hints.get(parameter)
        return None

    async def __call__(self, values: Mapping[str, object]) -> object:
        """Call the function with the values that it asks for."""
        arguments = {parameter: values[source] for parameter, source in self.sources.items()}
        return await call_function(self.function, **arguments)


def _source_of(function: Function, parameter: str, offered: Collection[str], args: type) -> str:
    """The name of the value that a parameter asks for. The caller checks whether that value is offered."""
    # This comes before the fields of the result: a provider may echo the call's ``idempotency_key`` there, and would
    # take an undo with that key for a repeat of the call.
    key = _key_for_tool(function, parameter)
    # But if the call has an argument of this very name, the parameter gets that argument.
    if key in offered and parameter not in defaults_of(args):
        return key

    # Linters want a leading underscore on a parameter that is not used.
    for name in (parameter, parameter.lstrip("_")):
        if name in offered:
            return name

    if hints_of(function).get(parameter) is StepContext:
        return "call"
    return parameter


def _key_for_tool(function: Function, parameter: str) -> str:
    """``CALL_KEY`` or ``UNDO_KEY`` if the function is a tool, and has this name for that key; otherwise empty."""
    if getattr(function, IS_TOOL, None) is not True:
        return ""
    return _KEYS_OF_TOOLS.get(parameter, "")


def check_names_of_keys(function: Function, offered: Collection[str], *, role: str) -> None:
    """Raise ``ToolDeclarationError`` if an undo or a probe asks for a key by a name that does not say whose it is.

    An optional parameter is rejected too: it would silently get its default.
    """
    if not callable(function):
        # ``ToolCallback.of`` reports this.
        return
    for parameter in inspect.signature(function).parameters:
        name = parameter.lstrip("_")
        is_filled = parameter in offered or name in offered or bool(_key_for_tool(function, parameter))
        if name in {"key", KEY, ORIGINAL_KEY} and not is_filled:
            raise ToolDeclarationError(
                f"{role} asks for {parameter!r}: take {CALL_KEY!r} for the key that the call had, or in an undo "
                f"{UNDO_KEY!r} for the undo's own key"
            )


# The values that a callback can ask for.


def arguments_of(args: BaseModel) -> dict[str, object]:
    """A call's arguments by name."""
    if isinstance(args, RootModel):
        # The tool has a plain JSON schema, and its model only wraps a dict.
        return dict(cast("RootModel[JsonObject]", args).root)
    # Without ``iter``, ``dict`` would take an argument named ``keys`` for the method of a mapping.
    return dict(iter(args))


def defaults_of(model: type[BaseModel]) -> Mapping[str, object]:
    """The names of all arguments, each with the value that a callback gets if the recorded call lacks it.

    A pydantic model fills in its defaults itself, so its values here are all None. A plain JSON schema does not.
    """
    if not issubclass(model, RootModel):
        return dict.fromkeys(model.model_fields)
    fields: dict[str, dict[str, object] | bool] = model.model_json_schema().get("properties", {})
    # JSON Schema also allows ``true`` in place of an argument's schema.
    return {name: field.get("default") if isinstance(field, dict) else None for name, field in fields.items()}


def values_for(args: BaseModel, call: StepContext | None = None) -> dict[str, object]:
    """Return the values that a callback can ask for, by name. An argument hides the step's value of the same name."""
    of_step: dict[str, object] = {}
    if call is not None:
        of_step = {
            CALL_KEY: call.step_key,
            UNDO_KEY: call.key,
            "principal": call.principal,
            "reference": call.reference,
            "undo_reference": call.undo_reference,
        }
    return {**of_step, **defaults_of(type(args)), **arguments_of(args), "args": args, "call": call}


def field_of(result: object, name: str) -> object:
    """A field of a call's result, which may be a mapping."""
    return cast("Mapping[str, object]", result)[name] if isinstance(result, Mapping) else getattr(result, name)
