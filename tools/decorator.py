"""``@tool`` declares a tool and rejects, at import time, any tool that could not be undone in production."""

import inspect
from collections.abc import Awaitable, Callable, Mapping
from datetime import timedelta
from types import NoneType
from typing import Literal, TypeVar, get_args, get_type_hints, overload

from pydantic import BaseModel

from countermand.saga.drills.plan import drill_calls
from countermand.saga.model.errors import SagaFailed, ToolDeclarationError
from countermand.saga.model.plan import validate_plan
from countermand.saga.model.retries import CallPolicy
from countermand.saga.model.sizes import MAX_BYTES
from countermand.saga.model.tool import (
    AnyTool,
    Approval,
    Canary,
    MoneyMove,
    OnFailure,
    Tool,
    check_costs,
)
from countermand.saga.model.types import Effect, ListedEffect, Money, Probed, StepContext, Undone

ArgsT = TypeVar("ArgsT", bound=BaseModel)
ResultT = TypeVar("ResultT", bound=BaseModel)

Forward = Callable[[StepContext, ArgsT], Awaitable[ResultT]]
Undo = Callable[[StepContext, ArgsT, ResultT | None], Awaitable[Undone]]
Probe = Callable[[StepContext, ArgsT], Awaitable[Probed[ResultT]]]
Price = Callable[[ArgsT], Awaitable[Money]]
ListEffects = Callable[[], Awaitable[list[ListedEffect]]]
Ids = Mapping[str, str | None]


# For a read, the types can only be inferred from the decorated function.
@overload
def tool(
    *,
    effect: Literal["read"],
    start_to_close: timedelta = ...,
    max_attempts: int | None = ...,
    on_failure: OnFailure | None = ...,
    approval: Approval = ...,
    parallel: bool = ...,
    after: tuple[str, ...] = ...,
    rejects_late_calls: bool = ...,
    untrusted_output: bool = ...,
    argument_ids: Ids | None = ...,
    result_ids: Ids | None = ...,
    money: MoneyMove | None = ...,
    max_bytes: int = ...,
    canary: Canary | None = ...,
    provider: str | None = ...,
) -> Callable[[Forward[ArgsT, ResultT]], Tool[ArgsT, ResultT]]: ...


# A compensation shared by several tools takes BaseModel: the argument type must not be inferred from it.
@overload
def tool(
    *,
    effect: Literal["compensable"],
    undo: Undo[BaseModel, BaseModel],
    probe: Probe[BaseModel, ResultT],
    start_to_close: timedelta = ...,
    max_attempts: int | None = ...,
    on_failure: OnFailure | None = ...,
    approval: Approval = ...,
    parallel: bool = ...,
    after: tuple[str, ...] = ...,
    rejects_late_calls: bool = ...,
    free: bool = ...,
    untrusted_output: bool = ...,
    argument_ids: Ids | None = ...,
    result_ids: Ids | None = ...,
    money: MoneyMove | None = ...,
    list_effects: ListEffects | None = ...,
    max_bytes: int = ...,
    canary: Canary | None = ...,
    provider: str | None = ...,
) -> Callable[[Forward[ArgsT, ResultT]], Tool[ArgsT, ResultT]]: ...


@overload
def tool(
    *,
    effect: Literal["read", "compensable", "irreversible"],
    undo: Undo[ArgsT, ResultT] | None = ...,
    probe: Probe[ArgsT, ResultT],
    start_to_close: timedelta = ...,
    max_attempts: int | None = ...,
    on_failure: OnFailure | None = ...,
    approval: Approval = ...,
    parallel: bool = ...,
    after: tuple[str, ...] = ...,
    rejects_late_calls: bool = ...,
    price: Price[ArgsT] | None = ...,
    free: bool = ...,
    purchase: str | None = ...,
    paid_by: str | None = ...,
    untrusted_output: bool = ...,
    argument_ids: Ids | None = ...,
    result_ids: Ids | None = ...,
    money: MoneyMove | None = ...,
    list_effects: ListEffects | None = ...,
    max_bytes: int = ...,
    canary: Canary | None = ...,
    provider: str | None = ...,
) -> Callable[[Forward[ArgsT, ResultT]], Tool[ArgsT, ResultT]]: ...


def tool(
    *,
    effect: Literal["read", "compensable", "irreversible"],
    undo: Callable[..., Awaitable[Undone]] | None = None,
    probe: Callable[..., Awaitable[Probed[ResultT]]] | None = None,
    start_to_close: timedelta = timedelta(seconds=10),
    max_attempts: int | None = None,
    on_failure: OnFailure | None = None,
    approval: Approval = "irreversible",
    parallel: bool = False,
    after: tuple[str, ...] = (),
    rejects_late_calls: bool = True,
    price: Price[ArgsT] | None = None,
    free: bool = False,
    purchase: str | None = None,
    paid_by: str | None = None,
    untrusted_output: bool = False,
    argument_ids: Ids | None = None,
    result_ids: Ids | None = None,
    money: MoneyMove | None = None,
    list_effects: ListEffects | None = None,
    max_bytes: int = MAX_BYTES,
    canary: Canary | None = None,
    provider: str | None = None,
) -> Callable[[Forward[ArgsT, ResultT]], Tool[ArgsT, ResultT]]:
    """Declare an async function ``(call: StepContext, args: Args) -> Result`` as a tool named after it.

    Args:
        effect: ``read``, ``compensable`` or ``irreversible``.
        undo: ``async (call, args, result | None) -> Undone``. If the result is None, it must undo by
            ``call.step_key``; if the call never happened, it must be a no-op. A compensation that takes any
            ``BaseModel`` can serve several tools.
        probe: ``async (call, args) -> Probed[Result]``; reports whether the call landed. Read-only.
        start_to_close: Timeout of one attempt.
        max_attempts: Attempts of the forward call; None uses the saga's option.
        on_failure: What happens when all retries failed: ``rollback`` (default for effects) or ``continue`` (default
            for reads).
        approval: When a person must approve the call.
        parallel: Whether it may run concurrently with other calls in the same model message.
        after: Names of tools whose calls in the same message must finish before this one starts.
        rejects_late_calls: Whether the downstream system refuses a call that arrives after its undo.
        price: ``async (args) -> Money``; what the call costs. Read-only. Every effect needs it, or ``free=True``.
        free: Whether an effect costs nothing, or is paid for by another call.
        purchase: The argument that names what is bought, such as ``quote_id``. Limits count one purchase once, although
            both its payment and its delivery have its price.
        paid_by: The tool that pays for the same purchase; an agent must call it first.
        untrusted_output: Whether the result contains text written by third parties (an e-mail, a DNS record).
        argument_ids: An agent may only pass ids that a tool returned in the same conversation. They are recognized by
            name: ``payment_id`` and ``payment_ids`` name payments. Declare others here, ``{"source": "payment"}``, and
            ``{"order_id": None}`` for ids that the customer gives, and that the tool checks itself.
        result_ids: The same for fields of the result: ``{"orders": "order"}``.
        money: What a call does with the ``Money`` in its result: ``hold``, ``capture`` or ``refund``. Swarm reports sum
            it up.
        list_effects: ``async () -> list[ListedEffect]``; this tool's effects that are still in effect, for
            ``reconcile``.
        max_bytes: Maximum size of the arguments, and of the result, as JSON. Larger arguments are refused before the
            call; a call with a larger result is undone.
        canary: The arguments of a harmless call, for ``countermand drill``, which makes and undoes it to prove that the
            undo works. An argument can be a field of another tool's result, if that tool has a canary too:
            ``{"quote_id": (quote_order, "quote_id")}``.
        provider: A name for the account that it calls, such as ``stripe``, if that limits calls per second. Its calls,
            probes and undos then have a task queue of their own, with the rate in ``COUNTERMAND_PROVIDER_RATES``.

    Raises:
        ToolDeclarationError: The declaration lacks something that the undo needs; the message says what.
    """

    def decorate(function: Forward[ArgsT, ResultT]) -> Tool[ArgsT, ResultT]:
        name = function.__name__
        args, result = _signature(name, function)
        if effect == "compensable" and undo is None:
            raise ToolDeclarationError(
                f"tool {name!r} is compensable but has no compensation: "
                "pass undo=<async function (call, args, result) -> Undone>"
            )
        if effect != "compensable" and undo is not None:
            raise ToolDeclarationError(
                f"tool {name!r} has effect {effect!r}, which takes no compensation: remove undo="
            )
        if effect != "read" and probe is None:
            raise ToolDeclarationError(
                f"tool {name!r} has an effect but no probe: pass probe=<async function (call, args) -> Probed[...]>"
            )
        if undo is not None:
            _check_undo(name, undo, args, result)
        check_costs(name, Effect(effect), priced=price is not None, free=free)
        if purchase is not None and purchase not in args.model_fields:
            raise ToolDeclarationError(f"tool {name!r}: purchase={purchase!r} is not one of its arguments")
        if paid_by is not None and purchase is None:
            raise ToolDeclarationError(
                f"tool {name!r}: paid_by={paid_by!r} needs purchase=<the argument that names what is bought>"
            )
        declared = Tool(
            name=name,
            description=inspect.getdoc(function) or name,
            effect=Effect(effect),
            args=args,
            result=result,
            forward=function,
            undo=undo,
            undo_name=undo.__name__ if undo else None,
            probe=probe,
            policy=CallPolicy(start_to_close=start_to_close, max_attempts=max_attempts),
            on_failure=on_failure or ("continue" if effect == "read" else "rollback"),
            approval=approval,
            parallel=parallel,
            after=after,
            rejects_late_calls=rejects_late_calls,
            price=price,
            free=free,
            purchase=purchase,
            paid_by=paid_by,
            argument_ids=argument_ids or {},
            result_ids=result_ids or {},
            untrusted_output=untrusted_output,
            money=money,
            list_effects=list_effects,
            max_bytes=max_bytes,
            canary=canary,
            provider=provider,
        )
        if canary is not None:
            _check_canary(declared)
        return declared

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


def _check_canary(tool: AnyTool) -> None:
    """Reject a canary that could not be called and undone."""
    if tool.effect is Effect.IRREVERSIBLE:
        raise ToolDeclarationError(f"tool {tool.name!r} can't be undone, so no drill may call it: remove canary=")
    try:
        validate_plan([[call] for call in drill_calls(tool)])
    except SagaFailed as error:
        raise ToolDeclarationError(f"tool {tool.name!r}: its canary can't be called: {error}") from error


def _type_name(hint: object) -> str:
    return hint.__name__ if isinstance(hint, type) else str(hint)


__all__ = ["tool"]
