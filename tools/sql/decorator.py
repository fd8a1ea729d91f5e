"""``@sql_tool`` declares a tool from a function over rows."""

import inspect
from collections.abc import Callable
from typing import Literal, TypeVar, get_type_hints, overload

from pydantic import BaseModel
from typing_extensions import Unpack

from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.tool import Tool
from countermand.saga.model.types import Probed, StepContext
from countermand.tools.decorator import compensable, read_only
from countermand.tools.options import Cost, Guarantees, ToolOptions
from countermand.tools.sql.database import Database
from countermand.tools.sql.journal import find_by_key, write_once
from countermand.tools.sql.rows import Rows

ArgsT = TypeVar("ArgsT", bound=BaseModel)
ResultT = TypeVar("ResultT", bound=BaseModel)


# Without a price, the types can only be inferred from the decorated function.
@overload
def sql_tool(
    database: Database,
    *,
    effect: Literal["read", "compensable"] = ...,
    cost: Literal["free"] | None = ...,
    **options: Unpack[ToolOptions],
) -> Callable[[Callable[[Rows, ArgsT], ResultT]], Tool[ArgsT, ResultT]]: ...


@overload
def sql_tool(
    database: Database,
    *,
    cost: Cost,
    **options: Unpack[ToolOptions],
) -> Callable[[Callable[[Rows, ArgsT], ResultT]], Tool[ArgsT, ResultT]]: ...


def sql_tool(
    database: Database,
    *,
    effect: Literal["read", "compensable"] = "compensable",
    cost: Cost | Literal["free"] | None = None,
    **options: Unpack[ToolOptions],
) -> Callable[[Callable[[Rows, ArgsT], ResultT]], Tool[ArgsT, ResultT]]:
    """Declare a function ``(rows: Rows, args: Args) -> Result`` as a tool named after it.

    Each call is one transaction, which ends without any change if the function raises. Its undo restores the rows that
    the function wrote, unless another call or program changed one of them since: then nothing is overwritten, and the
    saga reports the step as a residual.

    Args:
        database: Where the rows are.
        effect: ``read`` if the function writes nothing.
        cost: What a write costs, or ``"free"``.
        options: See ``@tool``.

    Raises:
        ToolDeclarationError: The function has other parameters, or lacks annotations.

    Example::

        @sql_tool(Database("SHOP_DATABASE"), cost="free")
        def rename_item(rows: Rows, args: Rename) -> Item:
            return Item.model_validate(rows.update("items", args.item_id, name=args.name))
    """

    def decorate(function: Callable[[Rows, ArgsT], ResultT]) -> Tool[ArgsT, ResultT]:
        args_model, result_model = _signature(function)

        async def forward(call: StepContext, args: ArgsT) -> ResultT:
            if effect == "read":
                return await database.run(lambda rows: function(rows, args))
            return await database.run(lambda rows: write_once(rows, call, args, function, result_model), key=call.key)

        async def find(call: StepContext, _args: BaseModel) -> Probed[ResultT]:
            return await database.run(lambda rows: find_by_key(rows, call, result_model))

        forward.__name__, forward.__doc__ = function.__name__, function.__doc__
        forward.__annotations__ = {"call": StepContext, "args": args_model, "return": result_model}
        if effect == "read":
            return read_only(**options)(forward)
        return compensable(
            undo=database.restore_rows,
            probe=find,
            guarantees=Guarantees(idempotent=True, rejects_late_calls=True),
            cost=cost,
            **options,
        )(forward)

    return decorate


def _signature(function: Callable[[Rows, ArgsT], ResultT]) -> tuple[type[ArgsT], type[ResultT]]:
    """The argument and result models in a function's annotations; ``@tool`` checks them."""
    name, hints = function.__name__, get_type_hints(function)
    parameters = list(inspect.signature(function).parameters)
    if inspect.iscoroutinefunction(function) or len(parameters) != 2 or hints.get(parameters[0]) is not Rows:  # noqa: PLR2004 - rows and args
        raise ToolDeclarationError(
            f"tool {name!r} must be a function (rows: Rows, args: <a pydantic model>), without async"
        )
    return hints.get(parameters[1]), hints.get("return")  # pyright: ignore[reportReturnType] - checked by ``@tool``
