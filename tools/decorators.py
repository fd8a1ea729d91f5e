"""``@compensable``, ``@restorable``, ``@irreversible`` and ``@read_only``: the decorators that declare a tool.

A decorator collects its arguments in a ``ToolDeclaration``. ``tools/adapters/saga_tool_factory.py`` applies that to a
function, a LangChain tool or an MCP tool, and returns the same kind of object for each.
"""

from dataclasses import replace
from typing import TYPE_CHECKING, Unpack, overload

from countermand.saga.model.types import EffectKind
from countermand.tools.callbacks import Function
from countermand.tools.declaration import ToolDeclaration
from countermand.tools.options import (
    Callback,
    CompensableOptions,
    IrreversibleOptions,
    RestorableOptions,
    ToolOptions,
)

if TYPE_CHECKING:
    from langchain_core.tools import BaseTool

    from countermand.tools.adapters.saga_tool import SagaTool


class ToolDecorator:
    """Applies a declaration to a LangChain tool or a function."""

    def __init__(self, declared: ToolDeclaration) -> None:
        self._declared = declared

    def __call__(self, target: "BaseTool | Function", /) -> "SagaTool":
        """Declare the tool. Raises ``ToolDeclarationError``."""
        from countermand.tools.adapters import saga_tool_factory  # noqa: PLC0415 - loading LangChain takes a second

        return saga_tool_factory.declare(target, self._declared)

    def on_worker(self, target: "BaseTool | Function", /) -> "SagaTool":
        """For the providers' tools: declare a tool that runs on a worker, which has their accounts and connections."""
        return ToolDecorator(replace(self._declared, needs_worker=True))(target)


def compensable(*, undo: Callback, **options: Unpack[CompensableOptions]) -> ToolDecorator:
    """Declare a tool whose effect can be undone.

    It decorates a LangChain tool or a plain function, sync or async, and returns a LangChain tool. A parameter named
    ``idempotency_key`` gets the step's key, and one of type ``StepContext`` its context; the model sees neither. Each
    function of the declaration takes one ``Call``.

    Args:
        undo: Undoes a call, and raises if it can't. It may be repeated, and may run in another process.
        options: See ``CompensableOptions`` and its bases.

    Returns:
        A decorator. Put it above ``@tool``.

    Raises:
        ToolDeclarationError: The declaration is invalid; the message says why.

    Example::

        @compensable(undo=lambda call: airline.cancel(call.result["booking_id"]), refusals=[airline.SoldOut])
        def book_flight(city: str) -> dict:
            return {"booking_id": airline.book(city)}
    """
    allowed = CompensableOptions.__optional_keys__ | {"undo"}
    return ToolDecorator(ToolDeclaration(EffectKind.COMPENSABLE, {**options, "undo": undo}, allowed))


def restorable(*, read: Callback, write: Callback, **options: Unpack[RestorableOptions]) -> ToolDecorator:
    """Declare a tool that sets fields of the object that ``locks`` names. It needs no undo and no probe.

    The saga reads the object before and after the call. Its undo restores the fields that the call has changed, and
    reads them back. A field that somebody else has changed since is a conflict: it is left alone, and reported.

    Args:
        read: Returns the fields to compare and restore as JSON, or None if the object does not exist. It must not lag.
        write: Sets the fields in ``call.value``, and no others. None stands for a field that the object did not have.
        options: See ``RestorableOptions`` and its bases. ``sets`` and ``locks`` are required.

    Returns:
        A decorator. Put it above ``@tool``.

    Raises:
        ToolDeclarationError: The declaration is invalid; the message says why.

    Example::

        seats = {"1A": {"passenger": "Ada"}}


        @restorable(
            read=lambda call: seats.get(call.args["seat"]),
            write=lambda call: seats[call.args["seat"]].update(call.value),
            sets=lambda call: {"passenger": call.args["passenger"]},
            locks="seat:{args.seat}",
        )
        def assign_seat(seat: str, passenger: str) -> None:
            seats[seat]["passenger"] = passenger
    """
    allowed = RestorableOptions.__optional_keys__ | {"read", "write"}
    return ToolDecorator(ToolDeclaration(EffectKind.COMPENSABLE, {**options, "read": read, "write": write}, allowed))


@overload
def irreversible(target: "BaseTool | Function", /) -> "SagaTool": ...
@overload
def irreversible(**options: Unpack[IrreversibleOptions]) -> ToolDecorator: ...
def irreversible(target: "BaseTool | Function | None" = None, /, **options: Unpack[IrreversibleOptions]) -> object:
    """Declare a tool whose effect can't be undone: after it, a saga only goes forward. See ``compensable``.

    A person must approve each call, unless ``approval="never"``. With ``outbox=True`` it waits for the commit.

    Args:
        target: The function or LangChain tool.
        options: See ``IrreversibleOptions`` and its bases.

    Returns:
        The declared tool, or a decorator if only keywords are given.

    Raises:
        ToolDeclarationError: The declaration is invalid; the message says why.

    Example::

        @irreversible(approval="never")
        def send_receipt(to: str) -> None:
            mailer.send(to)
    """
    declared = ToolDeclaration(EffectKind.IRREVERSIBLE, {**options}, IrreversibleOptions.__optional_keys__)
    decorator = ToolDecorator(declared)
    return decorator if target is None else decorator(target)


@overload
def read_only(target: "BaseTool | Function", /) -> "SagaTool": ...
@overload
def read_only(**options: Unpack[ToolOptions]) -> ToolDecorator: ...
def read_only(target: "BaseTool | Function | None" = None, /, **options: Unpack[ToolOptions]) -> object:
    """Declare a tool without an effect. In your own graph, a read needs this only for options. See ``compensable``.

    Args:
        target: The function or LangChain tool.
        options: See ``ToolOptions``.

    Returns:
        The declared tool, or a decorator if only keywords are given.

    Raises:
        ToolDeclarationError: The declaration is invalid; the message says why.

    Example::

        @read_only(trusted_output=False)
        def read_inbox() -> list[str]:
            return mailer.unread()
    """
    decorator = ToolDecorator(ToolDeclaration(EffectKind.READ, {**options}, ToolOptions.__optional_keys__))
    return decorator if target is None else decorator(target)
