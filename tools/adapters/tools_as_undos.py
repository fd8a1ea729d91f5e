"""Turns a LangChain tool into a plain function, so that a declaration can use it as its undo, read or write.

An MCP server often has the undo of one tool as another tool, as in ``compensable(undo=cancel_booking)(book)``.
Countermand chooses the arguments of an undo by the names of its parameters. But the code of an MCP tool takes only
``**kwargs``, and its real parameters are in a JSON schema. So each function here gets a signature that names them.
"""

import inspect
import json
import keyword
from collections.abc import Awaitable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import wraps
from typing import cast

from langchain_core.tools import BaseTool
from pydantic import JsonValue

from countermand.saga.model.errors import ToolDeclarationError, ToolRefused, ToolUnavailable
from countermand.saga.model.ids import KEY, ORIGINAL_KEY, is_key, is_original_key
from countermand.saga.model.types import EffectKind, UndoResult
from countermand.tools.adapters.internals import check_supported, code_of, parse
from countermand.tools.adapters.saga_tool import SagaTool, content_of, error_in, run_detached, running_undo
from countermand.tools.callbacks import IS_TOOL, Function
from countermand.tools.results import failure_in


@dataclass(frozen=True)
class _FunctionParameters:
    """The parameters of the function that calls a tool.

    Attributes:
        signature: The function's signature.
        argument_names: The tool's name for each parameter, if the parameters come from the tool's schema.
        omitted_if_none: The optional arguments for which the schema does not allow null.
    """

    signature: inspect.Signature
    argument_names: Mapping[str, str] = field(default_factory=dict[str, str])
    omitted_if_none: frozenset[str] = frozenset()

    def to_tool_input(self, values: Mapping[str, object]) -> dict[str, object]:
        """Convert the values of the function's parameters to the tool's input."""
        named = {self.argument_names.get(parameter, parameter): value for parameter, value in values.items()}
        # None stands for an argument that the original call has left out, unless the tool can take null.
        return {name: value for name, value in named.items() if value is not None or name not in self.omitted_if_none}


def as_function(tool: BaseTool) -> Function:
    """Wrap a tool for use as an undo: a function with the tool's parameters, including those that a graph injects."""
    check_supported()
    # The undo may be a declared tool itself. Its code must then run as part of the undo, and not as a new step.
    declared = tool if isinstance(tool, SagaTool) else None
    if declared and declared.declaration.needs_worker:
        raise ToolDeclarationError(f"tool {tool.name!r} runs only as a step, so it can't be an undo: pass a function")
    tool = declared.wrapped if declared else tool
    parameters = _parameters_of(tool)

    async def call(**arguments: object) -> object:
        parsed = parse(tool, parameters.to_tool_input(arguments))
        result = await (_run_declared(declared, parsed) if declared else run_detached(tool, parsed))

        error = error_in(result)
        if error is not None:
            raise ToolUnavailable(error)
        if tool.response_format == "content_and_artifact":
            # The tools of an MCP adapter have this format.
            return _undo_outcome_in(result)
        return result

    call.__name__ = tool.name
    call.__module__ = code_of(tool).__module__
    call.__doc__ = tool.description
    vars(call).update(__signature__=parameters.signature, __wrapped__=code_of(tool))
    setattr(call, IS_TOOL, True)
    return call


async def _run_declared(tool: SagaTool, arguments: Mapping[str, object]) -> object:
    """Run a declared tool's code, and judge its outcome by its own declaration, such as its ``refusals``."""
    definition = tool.definition
    await tool.wait_for_rate_slot()
    if tool.declaration.effect is EffectKind.READ:
        return await run_detached(tool.wrapped, arguments)
    if undo := running_undo.get():
        arguments = {**arguments, **definition.parameters.values(undo.call)}
    with definition.declared.classifying_errors(definition.results):
        result = await run_detached(tool.wrapped, arguments)
    return tool.checked(result, arguments)


def _parameters_of(tool: BaseTool) -> _FunctionParameters:
    """Take a tool's parameters from its code, or from its schema if the code takes ``**kwargs``."""
    of_code = inspect.signature(code_of(tool))
    takes_any_name = any(parameter.kind is parameter.VAR_KEYWORD for parameter in of_code.parameters.values())
    if not takes_any_name:
        return _FunctionParameters(of_code)

    schema = tool.args_schema if isinstance(tool.args_schema, dict) else tool.get_input_jsonschema()
    # The JSON schema of a tool without arguments may lack "properties".
    fields = tool.args if "properties" in schema else {}
    required = schema.get("required", ())
    argument_names = {_parameter_for(tool, name): name for name in fields}

    parameters: list[inspect.Parameter] = []
    omitted_if_none: set[str] = set()
    for parameter, name in argument_names.items():
        default = inspect.Parameter.empty if name in required else None
        parameters.append(inspect.Parameter(parameter, inspect.Parameter.KEYWORD_ONLY, default=default))
        if name not in required and not _is_nullable(fields[name]):
            omitted_if_none.add(name)
    return _FunctionParameters(inspect.Signature(parameters), argument_names, frozenset(omitted_if_none))


def as_reader(tool: BaseTool) -> Function:
    """Wrap a tool for use as ``read``. An MCP tool returns JSON as text, which becomes the object's fields."""
    call = as_function(tool)

    @wraps(call)
    async def read(**arguments: object) -> object:
        response = await cast("Awaitable[object]", call(**arguments))
        if response == []:
            # An MCP server has returned no content.
            return None
        if isinstance(response, str):
            with suppress(ValueError):
                return json.loads(response)
        return response

    return read


def as_writer(tool: BaseTool, read: Function, version: str | None) -> Function:
    """Wrap a tool for use as ``write``. Its arguments are those that ``read`` takes, the fields, and the version."""
    call = as_function(tool)
    accepted = inspect.signature(call).parameters

    async def write(value: Mapping[str, object], **arguments: object) -> object:
        # The tool takes each field of the object as an argument, and the version under the name of its field.
        fields = dict(value)
        if version is not None:
            fields[version] = arguments.pop("version")
        if unknown := fields.keys() - accepted.keys():
            # The original call has added a field to the object, so no earlier check could have found this.
            raise ToolRefused(f"{tool.name} can't set {min(unknown)!r}: list only its arguments in fields=")
        return await cast("Awaitable[object]", call(**(arguments | fields)))

    # The parameters that both tools have are those that identify the object.
    parameters = [parameter for name, parameter in inspect.signature(read).parameters.items() if name in accepted]
    parameters.append(inspect.Parameter("value", inspect.Parameter.KEYWORD_ONLY))
    if version:
        parameters.append(inspect.Parameter("version", inspect.Parameter.KEYWORD_ONLY))
    vars(write).update(__signature__=inspect.Signature(parameters))
    return write


def _parameter_for(tool: BaseTool, name: str) -> str:
    """Return the Python parameter name for an argument in an undo tool's schema."""
    # Providers spell the keys in many ways, such as ``idempotencyKey``. Each key gets one standard name.
    if is_key(name):
        return KEY
    if is_original_key(name):
        return ORIGINAL_KEY
    if not name.isidentifier():
        raise ToolDeclarationError(
            f"tool {tool.name!r} can't be an undo, as it takes {name!r}, which is not a Python identifier: pass a "
            "function that calls the tool"
        )
    # A name such as ``from`` can't be a parameter. A leading underscore is ignored when values are matched.
    return f"_{name}" if keyword.iskeyword(name) else name


def _is_nullable(schema: JsonValue) -> bool:
    """Whether the JSON schema of an argument allows null."""
    match schema:
        case {"type": "null"}:
            return True
        case {"type": [*types]}:
            return "null" in types
        case {"anyOf": [*branches]} | {"oneOf": [*branches]}:
            return any(map(_is_nullable, branches))
        case _:
            return False


def _undo_outcome_in(result: object) -> object:
    """Extract an undo's outcome from its content and artifact, where MCP adapters put the structured result."""
    artifact = cast("tuple[object, JsonValue]", result)[-1] if type(result) is tuple else None
    structured = artifact.get("structured_content") if isinstance(artifact, dict) else None
    if failure_in(structured, {}):
        # The caller recognizes the failure in the same way, and the content may not show it.
        return structured

    # Either of these responses says that there was nothing to undo.
    match structured:
        case {"result": False}:
            return False
        case {"effective": False}:
            return UndoResult(effective=False)
        case _:
            return content_of(cast("object", result))
