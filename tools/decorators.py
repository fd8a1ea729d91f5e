"""``@compensable``, ``@restorable``, ``@irreversible`` and ``@read_only``: the decorators that declare a tool.

A decorator collects its arguments in a ``ToolDeclaration``. ``tools/adapters/saga_tool_factory.py`` applies that to a
function, a LangChain tool or an MCP tool, and returns the same kind of object for each.
"""

from collections.abc import Callable, Collection
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Literal, cast, overload

from typing_extensions import Unpack

from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.tool_options import Cost, Guarantees, ToolOptions
from countermand.saga.model.types import EffectKind
from countermand.tools.callbacks import Function
from countermand.tools.declaration import ToolDeclaration
from countermand.tools.refusals import RefusalMatchers, ResultCheck, success_check_of
from countermand.tools.restorable.objects import ObjectAccessors

if TYPE_CHECKING:
    from langchain_core.tools import BaseTool

    from countermand.tools.adapters.saga_tool import SagaTool


class EffectOptions(ToolOptions, total=False):
    """The keyword arguments that ``compensable``, ``restorable`` and ``irreversible`` accept, besides ``ToolOptions``.

    Attributes:
        guarantees: The provider's ``Guarantees``. By default it has none, or is idempotent if the tool takes
            ``idempotency_key``.
        cost: A ``Cost``, or ``"free"``. Under a limit on spending, a tool without either is refused.
        success: A function that returns True for the result of a call that has had its effect. Declare it if the tool
            returns its errors. The outcome of any other result is unknown, unless that is a refusal. By default, every
            result is a success unless it looks like an error, such as ``{"ok": False}``.
        refusals: The exception classes, and the functions of a result, that mean that a call had no effect, as
            ``ToolRefused`` does. The outcome stays unknown if the error has an HTTP status of 500 or more, or if the
            result quotes a timeout, a broken connection or a server error. A ``ToolException`` is judged by its cause.
            One without a cause is presumed to be a refusal, unless it is from an MCP tool, or you pass no class, as in
            ``refusals=()``.
        interrupts_first: With True, the tool has no effect before its last ``interrupt()``. Otherwise a call that
            interrupts its graph is in doubt, because LangGraph would run it again from its start.
        alternatives: In a wrapped graph, the arguments in which a later call may differ from a refused one and still
            replace it, such as ``["hotel"]``. With ``()``, they must not differ. By default, a model's first write of a
            run also replaces the refused calls of its tool that name the same ids, unless the tool has a price or is
            irreversible.

    Example::

        @compensable(undo=lambda result: airline.cancel(result), refusals=[LookupError, lambda result: result is None])
        def book_seat(seat: str) -> str | None:
            return airline.book(seat)
    """

    guarantees: Guarantees | None
    cost: Cost | Literal["free"] | None
    success: ResultCheck | None
    refusals: Collection[type[Exception] | ResultCheck] | None
    interrupts_first: bool
    alternatives: Collection[str] | None


_ONLY_FOR_EFFECTS = EffectOptions.__optional_keys__ - ToolOptions.__optional_keys__


def _declaration(effect: EffectKind, options: EffectOptions) -> ToolDeclaration:
    """Make a declaration of the shared options. Each decorator then adds its own."""
    # A misspelled option stays among the others. ``with_options`` rejects it later, when the tool's name is known.
    others = {name: value for name, value in options.items() if name not in _ONLY_FOR_EFFECTS}
    return ToolDeclaration(
        effect=effect,
        options=cast("ToolOptions", others),
        guarantees=options.get("guarantees"),
        cost=options.get("cost"),
        success=success_check_of(options.get("success")),
        refusals=RefusalMatchers.of(options.get("refusals")),
        interrupts_first=options.get("interrupts_first", False),
        alternatives=options.get("alternatives"),
    )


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


def compensable(
    *,
    undo: "Function | BaseTool",
    probe: "Function | BaseTool | None" = None,
    read: "Function | BaseTool | None" = None,
    fields: Collection[str] | None = None,
    record: Callable[[Any], object] | None = None,
    **options: Unpack[EffectOptions],
) -> ToolDecorator:
    """Declare a tool whose effect can be undone.

    It decorates a LangChain tool or a plain function, sync or async, and returns a LangChain tool. A parameter named
    ``idempotency_key`` gets the step's key, and one of type ``StepContext`` its context; the model sees neither. A
    call, an undo and a probe return ``Pending`` while their provider has not finished.

    Args:
        undo: Undoes a call, and raises if it can't. It may be repeated, and may run in another process. Its parameters
            name what it needs: ``result`` or an annotated field of it, any argument or all as ``args``,
            ``call_key`` (the idempotency key that the call had), ``undo_key`` (the undo's own idempotency key),
            ``principal``, or ``call``, the ``StepContext``. It may be a declared tool, whose refusal fails the undo.
        probe: Looks up a call that got no response, with parameters like the undo's. It returns the call's result, None
            if the call had no effect, or a ``ProbeResult``. It must not mistake another party's effect for this call's.
            An undo counts only once the probe no longer finds the effect.
        read: Returns the object that the call has created, or None if it is gone; with parameters like the undo's. The
            undo then runs only if nobody has changed that object since the call. Otherwise it is a conflict.
        fields: The fields of that object that are compared; by default all.
        record: Picks what the saga keeps of a result. The undo gets that value, and so does a run that is resumed.
        options: See ``EffectOptions`` and ``ToolOptions``.

    Returns:
        A decorator. Put it above ``@tool``.

    Raises:
        ToolDeclarationError: The declaration lacks something that the undo needs; the message says what.

    Example::

        @compensable(undo=lambda result: airline.cancel(result["booking_id"]))
        def book_flight(city: str) -> dict:
            return {"booking_id": airline.book(city)}
    """
    if fields is not None and read is None:
        raise ToolDeclarationError("fields= names the fields of what read= returns: pass read= too")
    access = None if read is None else ObjectAccessors(read=_as_reader(read), fields=fields)
    declared = _declaration(EffectKind.COMPENSABLE, options)
    return ToolDecorator(
        replace(declared, undo=_as_function(undo), probe=probe and _as_reader(probe), record=record, access=access)
    )


def restorable(
    *,
    read: "Function | BaseTool",
    write: "Function | BaseTool",
    delete: "Function | BaseTool | None" = None,
    fields: Collection[str] | None = None,
    deletes: bool = False,
    sets: Function | None = None,
    version: str | None = None,
    **options: Unpack[EffectOptions],
) -> ToolDecorator:
    """Declare a tool that updates an object. It needs no undo and no probe.

    The saga reads the object before and after the call. Its undo restores the fields that the call has changed, and
    reads them back. A field that somebody else has changed since is a conflict: it is left alone, and reported.

    The functions may be sync or async, or LangChain tools such as an MCP server's. Their parameters name what they
    need: any argument of the call, ``principal``, or ``call``.

    Args:
        read: Returns the object's current value as JSON, or None if it does not exist. It must not lag behind writes.
            The arguments that it takes also name the lock by which sagas take turns, unless you pass ``locks=``.
        write: Sets the fields in its parameter ``value``, and no others. None stands for a field that the object did
            not have. A tool gets each field as an argument.
        delete: Deletes the object. Pass it if the call may create the object, as a PUT does. Otherwise a call on a
            missing object is refused.
        deletes: Whether the call deletes its object. ``write`` then has to create it again, from all of its fields. A
            rename is not a deletion.
        fields: The fields that are compared and restored; by default all. Leave out those that the provider sets
            itself, such as ``updated_at``, but list all that the call changes.
        sets: Returns the fields that a call sets, with their new values as ``read`` shows them. No other change then
            counts as the call's. By default these are the call's arguments that are named after fields. Pass it if they
            have other names, or if the provider fills in a field whose argument was left out.
        version: The field with the object's version or ETag. ``write`` and ``delete`` get it as ``version``, and must
            raise if the provider has a newer one. The undo then overwrites no change that comes while it runs.
        options: See ``EffectOptions`` and ``ToolOptions``.

    Returns:
        A decorator. Put it above ``@tool``.

    Raises:
        ToolDeclarationError: A function asks for something that it can't get; the message says what.

    Example::

        seats = {"1A": {"passenger": "Ada"}}


        @restorable(read=lambda seat: seats.get(seat), write=lambda seat, value: seats[seat].update(value))
        def assign_seat(seat: str, passenger: str) -> None:
            seats[seat]["passenger"] = passenger
    """
    reader = _as_reader(read)
    writable: Collection[str] | None = None
    if _is_langchain_tool(write):
        from countermand.tools.adapters.tools_as_undos import as_writer  # noqa: PLC0415 - as in ``ToolDecorator``

        writable = cast("BaseTool", write).args.keys()
        write = as_writer(cast("BaseTool", write), reader, version)
    access = ObjectAccessors(
        read=reader,
        write=cast("Function", write),
        delete=None if delete is None else _as_function(delete),
        fields=fields,
        sets=sets,
        version=version,
        deletes=deletes,
        writable=writable,
    )
    declared = _declaration(EffectKind.COMPENSABLE, options)
    return ToolDecorator(replace(declared, access=access))


def _is_langchain_tool(given: object) -> bool:
    # ``isinstance`` would have to load LangChain, which takes a second.
    return hasattr(given, "tool_call_schema")


def _as_function(given: "Function | BaseTool") -> Function:
    if not _is_langchain_tool(given):
        return cast("Function", given)
    from countermand.tools.adapters.tools_as_undos import as_function  # noqa: PLC0415 - as in ``ToolDecorator``

    return as_function(cast("BaseTool", given))


def _as_reader(given: "Function | BaseTool") -> Function:
    if not _is_langchain_tool(given):
        return cast("Function", given)
    from countermand.tools.adapters.tools_as_undos import as_reader  # noqa: PLC0415 - as in ``ToolDecorator``

    return as_reader(cast("BaseTool", given))


@overload
def irreversible(target: "BaseTool | Function", /) -> "SagaTool": ...
@overload
def irreversible(
    *,
    probe: "Function | BaseTool | None" = None,
    record: Callable[[Any], object] | None = None,
    **options: Unpack[EffectOptions],
) -> ToolDecorator: ...
def irreversible(
    target: "BaseTool | Function | None" = None,
    /,
    *,
    probe: "Function | BaseTool | None" = None,
    record: Callable[[Any], object] | None = None,
    **options: Unpack[EffectOptions],
) -> object:
    """Declare a tool whose effect can't be undone: after it, a saga only goes forward. See ``compensable``.

    A person must approve each call, unless ``approval="never"``. With ``outbox=True`` it waits for the commit.

    Args:
        target: The function or LangChain tool.
        probe: Looks up a call that got no response, as for ``compensable``.
        record: Picks what the saga keeps of a result, as for ``compensable``.
        options: See ``EffectOptions`` and ``ToolOptions``.

    Returns:
        The declared tool, or a decorator if only keywords are given.

    Raises:
        ToolDeclarationError: The declaration is invalid; the message says why.

    Example::

        @irreversible(approval="never")
        def send_receipt(to: str) -> str:
            return mailer.send(to)
    """
    declared = _declaration(EffectKind.IRREVERSIBLE, options)
    decorator = ToolDecorator(replace(declared, probe=probe and _as_reader(probe), record=record))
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

        @read_only(trust=Trust(untrusted_output=True))
        def read_inbox() -> list[str]:
            return mailer.unread()
    """
    decorator = ToolDecorator(ToolDeclaration(EffectKind.READ, options))
    return decorator if target is None else decorator(target)
