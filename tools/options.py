"""The options of the tool decorators. Their annotations serve both the type checker and the validation at run time."""

import inspect
from collections.abc import Awaitable, Callable, Mapping, Sequence
from datetime import timedelta
from functools import cache
from typing import Annotated, Any, Literal, TypedDict

from pydantic import AfterValidator, BeforeValidator, Field, StrictBool, StrictInt, TypeAdapter, ValidationError

from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.policy import Money
from countermand.saga.model.tool_options import ListedEffect, MoneyMove, ProbeBy
from countermand.saga.model.types import OptionalMode
from countermand.tools.call import Call
from countermand.tools.callbacks import Function
from countermand.tools.type_hints import signature_of


def _takes_call(function: Function) -> Function:
    """Reject a function that is not written for a ``Call``.

    ``undo=bookings.discard`` would look for the ``Call`` among the bookings, find nothing, and report success.
    """
    is_generator = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
    if is_generator or inspect.isclass(function):
        raise ValueError("pass a function that returns its result")
    try:
        (parameter,) = signature_of(function).bind(None).arguments
    except TypeError, ValueError:
        parameter = None
    if parameter not in {"call", "_call", "_"}:
        raise ValueError("pass a function with the one parameter 'call', as in lambda call: cancel(call.result)")
    return function


def _takes_nothing(function: Function) -> Function:
    try:
        signature_of(function).bind()
    except TypeError:
        raise ValueError("pass an async function without parameters") from None
    return function


def _is_sync(function: Function) -> Function:
    # A coroutine is true, and so would match every result.
    if inspect.iscoroutinefunction(function):
        raise ValueError("pass a function that is not async")
    return function


ErrorClass = Literal["refused", "busy", "unavailable"]

_TAKES_CALL = AfterValidator(_takes_call)
_IS_SYNC = AfterValidator(_is_sync)

Callback = Annotated[Callable[[Call], object], _TAKES_CALL]
Predicate = Annotated[Callback, _IS_SYNC]
_Name = Annotated[str, Field(min_length=1)]
# A literal alone would take 0 and False for each other.
_False = Annotated[Literal[False], BeforeValidator(TypeAdapter[bool](StrictBool).validate_python)]
_Zero = Annotated[Literal[0], BeforeValidator(TypeAdapter[int](StrictInt).validate_python)]
_Duration = Annotated[timedelta, Field(ge=timedelta(), le=timedelta(days=365))]


class ToolOptions(TypedDict, total=False):
    """The keyword arguments of all tool decorators.

    Attributes:
        timeout: The time limit of one attempt at the call or its undo. By default it is five minutes, and 10 seconds
            for a read that is a step. A longer time also replaces the 10 seconds of ``probe``, ``read``, ``price`` and
            ``owns``.
        max_attempts: The most attempts at a call; 1 turns resends off. By default, a transient fault is retried until
            the recovery deadline.
        optional: Whether a run may commit after a refusal or an outage of this tool; by default, only if it reads.
            With ``ask``, the customer decides whether to keep the run's other effects.
        after: The tools whose calls in the same message must succeed before this one starts.
        provider: The account whose rate in ``COUNTERMAND_PROVIDER_RATES`` the tool shares.
        formerly: The tool's names in earlier releases, the oldest first.
        approval: Whether a person must approve each call: ``always`` or ``never``. By default, only if it is
            irreversible.
        ids: The kind of id in arguments and in fields of the result: ``{"payment_id": "payment"}``. Such an argument
            must hold an id that a tool has returned in the conversation. ``"result.items.id"`` is a path in the result.
        owns: Must return True for the call to be made: whether ``call.principal`` owns what ``call.args`` names.
        trusted_output: True if a ``sensitive`` value may come from the result, which by default holds only for a tool
            with an effect. False if it has text by third parties, such as an e-mail; or the only fields that they can't
            have written.
        sensitive: The arguments that third parties must not choose, such as a recipient. The links in a read's
            arguments count too, unless this is False.
    """

    timeout: Annotated[_Duration, Field(gt=timedelta())] | None
    max_attempts: Annotated[int, Field(ge=1)] | None
    optional: OptionalMode | None
    after: Sequence[_Name]
    provider: _Name | None
    formerly: _Name | Sequence[_Name]
    approval: Literal["always", "never"]
    ids: Mapping[_Name, Annotated[str, Field(pattern="^[^/]+$")]]
    owns: Callback | None
    trusted_output: bool | Sequence[_Name]
    sensitive: Sequence[_Name] | _False | None


class EffectOptions(ToolOptions, total=False):
    """The further keyword arguments of ``compensable``, ``restorable`` and ``irreversible``.

    Attributes:
        success: Returns whether ``call.result`` shows the whole effect.
        refusals: The exception classes, and the functions of ``call.result``, that mean "no effect".
        partly_done: Returns whether ``call.result`` shows only a part of the effect. That part is undone at once.
        classify: Judges ``call.error`` before all other rules: ``refused``, ``busy``, ``unavailable`` or None.
        idempotent: Whether a resent call has no second effect; by default, whether the tool takes ``idempotency_key``.
            Or the argument that gets the key, or a field in one: ``"meta.idempotency-key"``.
        lands_within: How long the provider may take to apply a request that has reached it; by default three minutes.
            Pass the number 0 if no write can land once the tool has ended, as in your own database.
        visible_within: How long a lookup or an undo may then miss the effect; by default 10 seconds, and none with
            ``lands_within=0``.
        interrupts_first: Whether the tool has no effect before its last ``interrupt()``; by default only if it is an
            MCP tool.
        alternatives: The arguments in which a later call may differ from a refused one, and still replace it; by
            default none. With ``"any"``, a model that has read the refusal may change all of them.
        locks: The objects that no other saga may change until this one ends: ``"cart:{principal.user}"``, or
            ``"order:{args.details.id}"`` for a field. Or a function of the call that returns one name or a list.
        once_per: The business action that must happen once: ``"{args.order_id}"``. An equal repeat gets the first
            result, and any other is refused.
        price: Returns the call's price as ``Money``; or ``"free"``. A limit on spending refuses a tool without it.
        purchase: The argument that names what is bought, so that a delivery with ``paid_by`` costs nothing more.
        paid_by: The tool that must first pay for the same ``purchase``. The payment of an earlier saga counts if
            ``once_per`` returns it again, and this tool is ``once_per`` purchase too.
        list_effects: Lists the tool's effects at its provider, for ``countermand saga reconcile``.
        money: What the call does with the ``Money`` in its result, for reports: ``hold``, ``capture`` or ``refund``.
        summary: The call in notices and order lists, from its arguments and result: ``"{nights} nights in {city}"``.
    """

    success: Predicate | None
    refusals: Sequence[type[Exception] | Predicate] | None
    partly_done: Predicate | None
    classify: Annotated[Callable[[Call], ErrorClass | None], _TAKES_CALL, _IS_SYNC] | None
    idempotent: bool | Annotated[str, Field(pattern=r"^[^.]+(\.[^.]+)*$")]
    lands_within: _Duration | _Zero
    visible_within: _Duration
    interrupts_first: bool
    alternatives: Sequence[_Name] | Literal["any"]
    locks: _Name | Sequence[_Name] | Callback
    once_per: _Name
    price: Annotated[Callable[[Call], Money | Awaitable[Money]], _TAKES_CALL] | Literal["free"] | None
    purchase: _Name | None
    paid_by: _Name | None
    list_effects: Annotated[Callable[[], Awaitable[list[ListedEffect]]], AfterValidator(_takes_nothing)] | None
    money: MoneyMove | None
    summary: str


class ProbeOptions(EffectOptions, total=False):
    """The further keyword arguments of ``compensable`` and ``irreversible``.

    Attributes:
        probe: Looks the call up at its provider. Returns what the tool would have returned, or None if there is no
            effect.
        probe_by: How it finds the call: by ``values``, the default, which calls with equal arguments share; by the
            values in ``locks``; by a ``quantity``; or exactly, by ``key`` or ``reference``.
        resumes: Whether a resent call adds only what is missing. Otherwise a partial effect is undone first.
    """

    probe: Callback | None
    probe_by: ProbeBy
    resumes: bool


class CompensableOptions(ProbeOptions, total=False):
    """The further keyword arguments of ``compensable``.

    Attributes:
        undo_by: How the undo finds the effect: by ``values``, the default; by an ``id`` that is never used again; or
            without a result, by ``key``, ``fenced_key`` or ``reference``.
        undo_success: Returns whether ``call.undo_result`` shows that the undo has worked. Without a probe, an undo that
            returns a text or data needs it.
        independent_undo: Whether the undo is safe in any order, as releasing a card hold is.
        undoable: Returns whether the effect may still be undone: "the order has not shipped". Every step is asked
            before the first undo, and one False leaves the saga whole.
    """

    undo_by: Literal["values", "id", "key", "fenced_key", "reference"]
    undo_success: Predicate | None
    independent_undo: bool
    undoable: Callback | None


class RestorableOptions(EffectOptions, total=False):
    """The further keyword arguments of ``restorable``.

    Attributes:
        sets: Returns all fields that the call sets, as ``read`` will show them; or None if it deletes its object.
        result: After a lost response, returns what the tool would have, from ``call.value``, which ``read`` has found.
            A model needs no result, but your own code gets an error without this, unless the tool is ``-> None``.
        delete: Deletes the object. Pass it if the call may create the object.
        version: The field with the object's ETag. ``write`` and ``delete`` must raise if ``call.version`` is stale.
        undoable: Returns whether the old values may still be restored: "the order has not shipped".
    """

    sets: Callback
    result: Callback | None
    delete: Callback | None
    version: _Name | None
    undoable: Callback | None


class IrreversibleOptions(ProbeOptions, total=False):
    """The further keyword arguments of ``irreversible``.

    Attributes:
        outbox: Whether the call is queued, and runs only if the saga commits.
        only_informs: Whether the call only tells somebody about its order, as a confirmation e-mail does. Once that
            order is undone, it reads as revoked although this call remains, and a corrected order may repeat the call.
    """

    outbox: bool
    only_informs: bool


class AllOptions(CompensableOptions, RestorableOptions, IrreversibleOptions, total=False):
    """What any of the decorators may have been given."""

    undo: Callback
    read: Callback
    write: Callback


def check_options(tool: str, options: Mapping[str, object], allowed: frozenset[str]) -> None:
    """Raise ``ToolDeclarationError`` for an option that is not ``allowed``, or has the wrong type or range."""
    for name, value in options.items():
        if name not in allowed:
            choices = ", ".join(sorted(allowed))
            raise ToolDeclarationError(f"tool {tool!r}: its decorator has no option {name!r}: choose from {choices}")
        try:
            _validator_of(name).validate_python(value, strict=True)
        except ValidationError as error:
            # A union has one problem for each of its types.
            problems = dict.fromkeys(problem["msg"].removeprefix("Value error, ") for problem in error.errors())
            advice = "; or ".join(problems).replace("Input should be", "pass")
            raise ToolDeclarationError(f"tool {tool!r}: {name} is {value!r:.60}: {advice}") from None


@cache
def _validator_of(option: str) -> TypeAdapter[Any]:
    return TypeAdapter(AllOptions.__annotations__[option])
