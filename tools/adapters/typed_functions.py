"""Adapts a typed function, ``(call: StepContext, args: Model) -> Model``, to a tool specification.

Such a function has the shape of a Temporal activity and takes nothing from a graph, so a worker runs it. This module
does not import LangChain: commands load the built-in tools at their start, and that import takes a second.
"""

import inspect
from typing import cast

from pydantic import BaseModel

from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import StepContext
from countermand.tools.callbacks import Function, arguments_of, call_tool_function, hints_of
from countermand.tools.declaration import ToolDeclaration
from countermand.tools.results import ResultSerializer, result_type


def is_typed(function: Function) -> bool:
    """Whether a function has the parameters ``(call: StepContext, args: Model)``, under any names."""
    hints = hints_of(function)
    match [hints.get(name) for name in inspect.signature(function).parameters]:
        case [context, type() as args]:
            return context is StepContext and issubclass(args, BaseModel)
        case _:
            return False


def bare_spec_of(function: Function, declared: ToolDeclaration) -> ToolSpec:
    """Return a specification with only the function's call, for ``complete``. Raises ``ToolDeclarationError``."""
    name = function.__name__
    hints = hints_of(function)
    _, args_parameter = inspect.signature(function).parameters
    result = result_type(hints.get("return"))
    if not (isinstance(result, type) and issubclass(result, BaseModel)):
        raise ToolDeclarationError(f"tool {name!r}: its result must be annotated with a pydantic model, not {result!r}")
    if declared.record is not None:
        raise ToolDeclarationError(f"tool {name!r}: its result's model says what is recorded: remove record=")
    results = ResultSerializer(result)

    async def forward(call: StepContext, args: BaseModel) -> BaseModel:
        with declared.classifying_errors(results):
            returned = await call_tool_function(function, call, args)
        declared.check_result(returned, returned, arguments_of(args), results)
        return cast("BaseModel", returned)

    return ToolSpec(
        name=name,
        description=inspect.getdoc(function) or name,
        effect=declared.effect,
        args=cast("type[BaseModel]", hints[args_parameter]),
        result=result,
        forward=forward,
    )
