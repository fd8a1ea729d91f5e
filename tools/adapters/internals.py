# ruff: noqa: SLF001 - this module exists to use LangChain's private names
# pyright: reportPrivateUsage=false
"""The private APIs of LangChain's tools that the adapters use, and a compatibility check for them.

``tool.invoke`` does three things at once: it parses the arguments, runs the tool's code, and turns an error into an
ordinary result. A saga has to do its own work between the first two, and must see errors as errors. So it takes the
stages apart, which only private methods allow::

    arguments = parse(tool, {"room": 12})
    ...  # the saga checks and records the call
    result = start(tool, arguments, config, asynchronous=False)

Any release of LangChain may change these methods. ``check_supported`` tries them when the first tool is declared.
"""

from abc import abstractmethod
from collections.abc import Coroutine, Mapping
from functools import cache, cached_property, lru_cache
from importlib.metadata import version
from typing import Annotated, Any, cast, override

from langchain_core.messages import ToolMessage
from langchain_core.runnables import RunnableConfig
from langchain_core.tools import BaseTool, InjectedToolArg, StructuredTool
from langchain_core.tools import Tool as SimpleTool
from langchain_core.tools.base import _format_output
from pydantic import Field, SkipValidation

from countermand.saga.model.errors import CountermandError
from countermand.saga.model.exception_formatting import as_one_line
from countermand.tools.callbacks import Function
from countermand.tools.type_hints import hints_of, signature_of


class WrappingTool(BaseTool):
    """A tool that replaces ``wrapped``: it has the same injected arguments, and parses a call's input itself."""

    wrapped: SkipValidation[BaseTool] = Field(exclude=True, repr=False)

    @abstractmethod
    def _parse_call(self, tool_input: str | dict[str, Any], call_id: str | None) -> dict[str, Any]:
        """Convert a call's input to the keyword arguments with which LangChain then calls ``_run`` or ``_arun``."""

    @override
    def _to_args_and_kwargs(
        self, tool_input: str | dict[str, Any], tool_call_id: str | None
    ) -> tuple[tuple[str, ...], dict[str, Any]]:
        return (), self._parse_call(tool_input, tool_call_id)

    @cached_property
    @override
    def _injected_args_keys(self) -> frozenset[str]:
        # LangChain would look for them in this tool's own ``_run``, which has none.
        return injected_names(self.wrapped)


def injected_names(tool: BaseTool) -> frozenset[str]:
    """The parameters of a tool's code that the graph fills, and not the model, such as a ``ToolRuntime``."""
    return tool._injected_args_keys


def without_injected(tool: BaseTool, arguments: Mapping[str, object]) -> dict[str, object]:
    """Return only the arguments of a call that its caller has chosen."""
    return tool._filter_injected_args(dict(arguments))


def chosen_input(tool: BaseTool, given: str | Mapping[str, object]) -> object:
    """A call's input before validation, without the state and other arguments that its graph has injected."""
    return given if isinstance(given, str) else without_injected(tool, given)


def is_async(tool: BaseTool) -> bool:
    """Whether a tool has an asynchronous implementation."""
    if isinstance(tool, StructuredTool | SimpleTool):
        return tool.coroutine is not None
    # Every tool inherits an ``_arun``, but that one only runs ``_run`` in a thread.
    return type(tool)._arun is not BaseTool._arun


def code_of(tool: BaseTool) -> Function:
    """The function that the tool's author wrote: the one given to ``@tool``, or the ``_run`` of a subclass."""
    return getattr(tool, "func", None) or getattr(tool, "coroutine", None) or tool._run


def is_config(tool: BaseTool, name: str, hint: object) -> bool:
    """Whether a parameter of a tool's code gets the call's config. ``StructuredTool`` reserves that name for it."""
    return hint is RunnableConfig or (name == "config" and isinstance(tool, StructuredTool))


def message_for(content: object, artifact: object, call_id: str, name: str, status: str) -> ToolMessage:
    """The message in which LangChain gives a tool's result to a model."""
    return cast("ToolMessage", _format_output(content, artifact, call_id, name, status))


def parse(tool: BaseTool, given: str | Mapping[str, object], call_id: str | None = None) -> dict[str, Any]:
    """Validate a call's input, and return its arguments by name, including the injected ones.

    Raises:
        pydantic.ValidationError: The input does not fit the tool's schema.
    """
    tool_input = given if isinstance(given, str) else dict(given)
    if isinstance(tool, SimpleTool) and isinstance(tool_input, dict) and len(tool_input) == 1:
        # Such a tool takes its single input under any name, so the input is given the name in the tool's schema.
        tool_input = dict(zip(tool.args, tool_input.values(), strict=False))

    positional, named = tool._to_args_and_kwargs(tool_input, call_id)
    if not positional:
        return dict(named)
    # LangChain passes an input that is plain text by position.
    return dict(zip(tool.args, positional, strict=False)) | named


def start(
    tool: BaseTool,
    arguments: Mapping[str, object],
    config: RunnableConfig,
    run_manager: object = None,
    *,
    asynchronous: bool,
) -> object:
    """Call a tool's code with parsed arguments. Returns its result, or a coroutine if ``asynchronous`` is set."""
    if "config" in arguments and isinstance(tool, StructuredTool):
        # LangChain takes ``config: RunnableConfig | None`` for an ordinary argument, which then collides with its own.
        function = cast("Function", tool.coroutine if asynchronous else tool.func)
        return function(**{**arguments, "config": config})
    method = tool._arun if asynchronous else tool._run

    # As LangChain does, pass the config and the run manager only if the method asks for them.
    configs, takes_run_manager = _extras_of(getattr(method, "__func__", method))
    extras: dict[str, object] = dict.fromkeys(configs, config)
    if takes_run_manager:
        extras["run_manager"] = run_manager

    if isinstance(tool, SimpleTool):
        # Its function may have any name for its single parameter.
        return method(*arguments.values(), **extras)
    return method(**arguments, **extras)


@lru_cache(maxsize=256)
def _extras_of(method: Function) -> tuple[tuple[str, ...], bool]:
    """A method's parameters for the config, and whether it takes the run manager. Reading its hints takes long."""
    configs = tuple(name for name, hint in hints_of(method).items() if hint is RunnableConfig)
    return configs, "run_manager" in signature_of(method).parameters


@cache
def check_supported() -> None:
    """Raise ``CountermandError`` if this module does not work with the installed LangChain."""
    try:
        as_expected = _trial_run()
    except Exception as error:
        raise _unsupported(as_one_line(error)) from error
    if not as_expected:
        raise _unsupported("its tools treat their arguments differently")


def _unsupported(reason: str) -> CountermandError:
    return CountermandError(
        f"Countermand {version('countermand')} does not support langchain-core {version('langchain-core')} "
        f"({reason}): upgrade Countermand, or install an earlier langchain-core"
    )


def _trial_run() -> bool:
    """Use each private name on a small tool, and return whether all results are what this module expects."""

    def book(room: int, user: Annotated[str, InjectedToolArg]) -> str:
        return f"{room} for {user}"

    tool = StructuredTool.from_function(book, description="A trial.")
    arguments = parse(tool, {"room": "12", "user": "ann"})

    # The coroutine only has to exist. Awaiting it would need an event loop.
    coroutine = cast("Coroutine[object, object, object]", start(tool, arguments, {}, asynchronous=True))
    coroutine.close()

    return (
        arguments == {"room": 12, "user": "ann"}
        and injected_names(tool) == frozenset({"user"})
        and without_injected(tool, arguments) == {"room": 12}
        and start(tool, arguments, {}, asynchronous=False) == "12 for ann"
    )
