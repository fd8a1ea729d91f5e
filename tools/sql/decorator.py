"""``@sql_tool`` declares a tool from a function over rows."""

import inspect
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Literal, get_type_hints

from pydantic import BaseModel
from typing_extensions import Unpack

from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.tool import ArgsT, ResultT
from countermand.saga.model.types import Probed, StepContext
from countermand.tools.decorator import compensable, read_only
from countermand.tools.options import Cost, Execution, Guarantees, ToolOptions
from countermand.tools.sql.database import Database
from countermand.tools.sql.dialects.base import Harmless
from countermand.tools.sql.journal import find_by_key, write_once
from countermand.tools.sql.rows import Rows
from countermand.tools.sql.transactions import Transactions

if TYPE_CHECKING:
    from countermand.tools.langchain.saga_tool import SagaTool


def sql_tool(
    database: Database,
    *,
    effect: Literal["read", "compensable"] = "compensable",
    cost: Cost | Literal["free"] | None = None,
    harmless: Sequence[str] = (),
    **options: Unpack[ToolOptions],
) -> Callable[[Callable[[Rows, ArgsT], ResultT]], "SagaTool[ArgsT, ResultT]"]:
    """Declare a function ``(rows: Rows, args: Args) -> Result`` as a tool named after it.

    Each call is one transaction, which ends without any change if the function raises, or if its writes could not be
    undone exactly. If another open saga has changed the same rows, the call waits, and the function reruns. The undo
    restores the columns that the function wrote, unless another program changed one of them since: then nothing is
    overwritten, and the saga reports the step as a residual.

    Args:
        database: Where the rows are.
        effect: ``read`` if the function writes nothing.
        cost: What a write costs, or ``"free"``.
        harmless: What may remain after an undo, in addition to the database's ``harmless``.
        options: See ``ToolOptions``.

    Returns:
        A decorator that turns the function into a tool, for a graph or a ``Toolset``.

    Raises:
        ToolDeclarationError: The function has other parameters, or lacks annotations.

    Example::

        @sql_tool(Database("SHOP_DATABASE"), cost="free")
        def rename_item(rows: Rows, args: Rename) -> Item:
            return Item.model_validate(rows.update("items", args.item_id, name=args.name))
    """
    if isinstance(harmless, str) or isinstance(database.harmless, str):
        # Among its characters could be "*".
        raise ToolDeclarationError('harmless takes a list, such as harmless=["audit_log"]')
    transactions = Transactions(lambda: database.url, Harmless((*database.harmless, *harmless)))
    execution = options.get("execution", Execution())
    if effect != "read":
        options["execution"] = replace(execution, timeout=execution.timeout + execution.lock_timeout)

    def decorate(function: Callable[[Rows, ArgsT], ResultT]) -> "SagaTool[ArgsT, ResultT]":
        args_model, result_model = _signature(function)

        async def forward(call: StepContext, args: ArgsT) -> ResultT:
            if effect == "read":
                return await database.run(lambda rows: function(rows, args))
            return await transactions.write(
                lambda tables: write_once(tables, call, args, function, result_model), call, execution.lock_timeout
            )

        async def find(call: StepContext, _args: BaseModel) -> Probed[ResultT]:
            return await transactions.transact(lambda tables: find_by_key(tables, call, result_model), writes=False)

        forward.__name__, forward.__doc__ = function.__name__, function.__doc__
        forward.__annotations__ = {"call": StepContext, "args": args_model, "return": result_model}
        if effect == "read":
            return read_only(**options)(forward)
        return compensable(
            undo=transactions.restore_rows,
            probe=find,
            guarantees=Guarantees(idempotent=True, rejects_late_calls=True),
            cost=cost,
            **options,
        )(forward)

    return decorate


def _signature(function: Callable[[Rows, ArgsT], ResultT]) -> tuple[type[ArgsT], type[ResultT]]:
    """The argument and result models in a function's annotations; the decorators check them."""
    name, hints = function.__name__, get_type_hints(function)
    parameters = list(inspect.signature(function).parameters)
    if inspect.iscoroutinefunction(function) or len(parameters) != 2 or hints.get(parameters[0]) is not Rows:  # noqa: PLR2004 - rows and args
        raise ToolDeclarationError(
            f"tool {name!r} must be a function (rows: Rows, args: <a pydantic model>), without async"
        )
    return hints.get(parameters[1]), hints.get("return")  # pyright: ignore[reportReturnType] - checked there
