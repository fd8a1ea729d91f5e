"""``@tool`` declares a tool and rejects, at import time, any tool that could not be undone in production."""

import inspect
from collections.abc import Awaitable, Callable
from types import NoneType
from typing import Literal, TypeVar, get_args, get_type_hints, overload

from pydantic import BaseModel
from typing_extensions import Unpack

from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.tool import Tool
from countermand.saga.model.types import Effect, Probed, StepContext, Undone
from countermand.tools.declaration import with_options
from countermand.tools.options import Cost, Guarantees, ToolOptions

ArgsT = TypeVar("ArgsT", bound=BaseModel)
ResultT = TypeVar("ResultT", bound=BaseModel)

Forward = Callable[[StepContext, ArgsT], Awaitable[ResultT]]
Undo = Callable[[StepContext, ArgsT, ResultT | None], Awaitable[Undone]]
Probe = Callable[[StepContext, ArgsT], Awaitable[Probed[ResultT]]]


# Without an undo of its own, a probe or a price, the types can only be inferred from the decorated function.
@overload
def tool(
    *,
    effect: Literal["read", "compensable", "irreversible"],
    undo: Undo[BaseModel, BaseModel] | None = ...,
    guarantees: Guarantees | None = ...,
    cost: Literal["free"] | None = ...,
    **options: Unpack[ToolOptions],
) -> Callable[[Forward[ArgsT, ResultT]], Tool[ArgsT, ResultT]]: ...


# An undo shared by several tools takes BaseModel: the argument type must not be inferred from it.
@overload
def tool(
    *,
    effect: Literal["compensable"],
    undo: Undo[BaseModel, BaseModel],
    probe: Probe[BaseModel, ResultT],
    guarantees: Guarantees | None = ...,
    cost: Literal["free"],
    **options: Unpack[ToolOptions],
) -> Callable[[Forward[ArgsT, ResultT]], Tool[ArgsT, ResultT]]: ...


@overload
def tool(
    *,
    effect: Literal["read", "compensable", "irreversible"],
    undo: Undo[ArgsT, ResultT] | None = ...,  # pyright: ignore[reportInvalidTypeVarUse] - see the first overload
    probe: Probe[ArgsT, ResultT] | None = ...,
    guarantees: Guarantees | None = ...,
    cost: Cost[ArgsT] | Literal["free"] | None = ...,
    **options: Unpack[ToolOptions],
) -> Callable[[Forward[ArgsT, ResultT]], Tool[ArgsT, ResultT]]: ...


def tool(
    *,
    effect: Literal["read", "compensable", "irreversible"],
    undo: Callable[..., Awaitable[Undone]] | None = None,
    probe: Callable[..., Awaitable[Probed[ResultT]]] | None = None,
    guarantees: Guarantees | None = None,
    cost: Cost[ArgsT] | Literal["free"] | None = None,
    **options: Unpack[ToolOptions],
) -> Callable[[Forward[ArgsT, ResultT]], Tool[ArgsT, ResultT]]:
    """Make a tool of an async function ``(call: StepContext, args: Args) -> Result``. Add it to a ``Toolset``.

    Args:
        effect: ``read``, ``compensable`` or ``irreversible``.
        undo: ``async (call, args, result | None) -> Undone``. If the result is None, it must undo by
            ``call.step_key``; if the call never happened, it must be a no-op. An undo that takes any ``BaseModel`` can
            serve several tools.
        probe: ``async (call, args) -> Probed[Result]``; reports whether a call without an answer landed. Read-only.
        guarantees: What the provider promises. Without a key or a probe, a person decides about an unanswered call.
        cost: Every effect needs one; ``"free"`` if it costs nothing, or another call pays for it.
        options: ``approval``, ``execution``, ``trust`` and ``monitoring``.

    Raises:
        ToolDeclarationError: The declaration lacks something that the undo needs; the message says what.

    Example::

        @tool(effect="compensable", undo=cancel_seat, guarantees=Guarantees(idempotent=True), cost=Cost(fare))
        async def book_seat(call: StepContext, args: BookSeat) -> Booking:
            return await airline.book(args.flight, idempotency_key=call.key)
    """

    def decorate(function: Forward[ArgsT, ResultT]) -> Tool[ArgsT, ResultT]:
        name = function.__name__
        args, result = _signature(name, function)
        if undo is not None:
            _check_undo(name, undo, args, result)
        bare = Tool(
            name=name,
            description=inspect.getdoc(function) or name,
            effect=Effect(effect),
            args=args,
            result=result,
            forward=function,
            undo=undo,
            undo_name=undo.__name__ if undo else None,
            probe=probe,
        )
        return with_options(bare, cost, guarantees or Guarantees(), options)

    return decorate


def _signature(name: str, function: Forward[ArgsT, ResultT]) -> tuple[type[ArgsT], type[ResultT]]:
    """The argument and result models in a forward function's annotations."""
    if not inspect.iscoroutinefunction(function):
        raise ToolDeclarationError(f"tool {name!r} must be an async function")
    parameters = list(inspect.signature(function).parameters)
    hints = get_type_hints(function)
    if len(parameters) != 2 or hints.get(parameters[0]) is not StepContext:  # noqa: PLR2004 - call and args
        raise ToolDeclarationError(f"tool {name!r} must take (call: StepContext, args: <a pydantic model>)")
    args, result = hints.get(parameters[1]), hints.get("return")
    for what, model in (("its arguments", args), ("its result", result)):
        if not (isinstance(model, type) and issubclass(model, BaseModel)):
            raise ToolDeclarationError(f"tool {name!r}: {what} must be annotated with a pydantic model, not {model!r}")
    return args, result  # pyright: ignore[reportReturnType] - checked above, and by the decorator's own type


def _check_undo(name: str, undo: Callable[..., Awaitable[Undone]], args: type, result: type) -> None:
    """Reject a compensation that cannot be called with the forward call's arguments and result."""
    undo_name = undo.__name__
    if not inspect.iscoroutinefunction(undo):
        raise ToolDeclarationError(f"tool {name!r}: its compensation {undo_name!r} must be an async function")
    hints = get_type_hints(undo)
    given = list(inspect.signature(undo).parameters)
    if len(given) != 3:  # noqa: PLR2004 - call, args and result
        raise ToolDeclarationError(
            f"tool {name!r}: its compensation {undo_name!r} must take (call, args, result), not ({', '.join(given)})"
        )
    call_hint, args_hint, result_hint = (hints.get(parameter) for parameter in given)
    if call_hint is not StepContext:
        raise ToolDeclarationError(f"tool {name!r}: {undo_name!r} must take a ToolCall as its first argument")
    if args_hint not in {args, BaseModel}:
        raise ToolDeclarationError(
            f"tool {name!r}: {undo_name!r} takes {given[1]}: {_type_name(args_hint)}, "
            f"but the tool's arguments are {args.__name__}"
        )
    if set(get_args(result_hint)) not in ({result, NoneType}, {BaseModel, NoneType}):
        raise ToolDeclarationError(
            f"tool {name!r}: {undo_name!r} takes {given[2]}: {_type_name(result_hint)}, "
            "but a call with an unknown outcome has no result: "
            f"annotate it as {result.__name__} | None, and undo by call.step_key when it is None"
        )


def _type_name(hint: object) -> str:
    return hint.__name__ if isinstance(hint, type) else str(hint)
