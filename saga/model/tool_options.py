"""The options of a tool's declaration. A ``ToolSpec`` keeps them as they were declared."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from datetime import timedelta
from enum import StrEnum
from typing import Literal, TypedDict

from pydantic import Field

from countermand.saga.model.default_timeouts import LOCK_TIMEOUT
from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.policy import Money
from countermand.saga.model.sizes import MAX_BYTES, STORED_MAX_BYTES
from countermand.saga.model.types import FrozenModel, JsonObject

Approval = Literal["never", "always", "irreversible"]
OnFailure = Literal["rollback", "continue"]
MoneyMove = Literal["hold", "capture", "refund"]


@dataclass(frozen=True)
class Cost:
    """What a call costs, for limits and approvals by amount.

    Args:
        price: A function that returns the price as ``Money``, and changes nothing. Its parameters name arguments of the
            call, or take all of them as ``args``.
        purchase: The argument that identifies what is bought, such as ``quote_id``. Limits then count a purchase once,
            although both its payment and its delivery have its price.
        paid_by: The tool that pays for the same purchase, which must be called first. It needs ``purchase``.

    Example::

        Cost(lambda nights: Money(amount=120_00 * nights, currency="eur"))
    """

    price: Callable[..., Awaitable[Money] | Money]
    _: KW_ONLY
    purchase: str | None = None
    paid_by: str | None = None

    def __post_init__(self) -> None:
        """Reject a payment that could not be matched with its purchase."""
        if self.paid_by is not None and self.purchase is None:
            raise ToolDeclarationError(
                f"paid_by={self.paid_by!r} needs purchase=<the argument that names what is bought>"
            )


@dataclass(frozen=True, kw_only=True)
class Guarantees:
    """What the provider promises, which decides how a call is resent and undone. By default it promises nothing.

    Args:
        idempotent: The provider applies one effect for each idempotency key. A call is then resent with its key, and an
            undo that takes ``call_key`` can run without the call's result. A tool that takes ``idempotency_key`` has
            this guarantee by default, unless you pass ``guarantees=``: then state it there.
        single_write: The tool's last request is its only write, and its client does not repeat it by itself. A refused
            connection or HTTP 429 then shows that the call had no effect, so it is resent even without a key or a
            probe.
        rejects_late_calls: The provider refuses a call that arrives after its undo, so the saga need not watch for one.
            It needs ``idempotent`` and an undo by key.
        late_calls_within: How long a request without a response may take to land and then to show in the probe.
            Add two minutes for TCP's retransmissions: with less, a network outage can double an effect.
            By default this is five minutes, or the timeout of an attempt if that is longer. Without a key, such a call
            is resent only after this time, and an irreversible one only if you declare it. If the call is undone, the
            saga watches for it this long, and keeps its locks.

    Example::

        Guarantees(idempotent=True, late_calls_within=timedelta(minutes=15))
    """

    idempotent: bool = False
    single_write: bool = False
    rejects_late_calls: bool = False
    late_calls_within: timedelta | None = None

    def __post_init__(self) -> None:
        """Reject ``rejects_late_calls`` without ``idempotent``."""
        if self.rejects_late_calls and not self.idempotent:
            raise ToolDeclarationError("rejects_late_calls=True needs idempotent=True: a late call is known by its key")


@dataclass(frozen=True, kw_only=True)
class Execution:
    """How a tool's calls are run.

    Args:
        timeout: The time limit of one attempt. By default it is 10 seconds, or five minutes for an effect that has
            neither a key nor a probe. A read that a graph runs without its saga has none.
        lock_timeout: How long a call waits for one holder of a lock before it is refused as busy. A read
            can't set it.
        max_attempts: The most attempts at a call; 1 turns resends off. By default, a transient fault is retried until
            the recovery deadline, and any other error gets at most three attempts.
        undo_timeout: The time limit of one attempt at the undo. By default it is five minutes. If you set ``timeout``,
            the default is that time, and at least 10 seconds.
        undo_attempts: The attempts at the undo while the saga's caller waits. The default is 5, or ``max_attempts`` if
            that is more. After them, the undo is retried in the background for ``SagaOptions.heal_for``.
        independent_undo: Whether the undo is safe in any order, as releasing a card hold is. It then neither waits
            for a failing undo, nor makes the undos of earlier steps wait when it fails.
        on_failure: What follows a call that has failed for another reason than a refusal: ``rollback``, the default for
            an effect, or ``continue``, the default for a read. A saga continues only once the call is known to have
            left no effect.
        parallel: With False, a call runs alone: after the calls before it in the model's message, and before the
            declared effects that follow it.
        after: The tools whose calls in the same message must succeed before this one starts, in whichever order the
            model has written them. If one fails, this call is refused.
        provider: A name for the account that the tool calls, if that limits calls per second. All attempts at its
            calls, probes and undos share the rate in ``COUNTERMAND_PROVIDER_RATES``. Processes share it through Redis.
        max_bytes: The maximum size of the arguments, and of the result, as JSON. Larger arguments are refused before
            the call, and a call with a larger result is undone. Arguments can never exceed 950,000 bytes, and a result
            can only with an external storage for payloads.

    Example::

        Execution(timeout=timedelta(seconds=30), provider="stripe")
    """

    timeout: timedelta | None = None
    lock_timeout: timedelta = LOCK_TIMEOUT
    max_attempts: int | None = None
    undo_timeout: timedelta | None = None
    undo_attempts: int | None = None
    independent_undo: bool = False
    on_failure: OnFailure | None = None
    parallel: bool = True
    after: tuple[str, ...] = ()
    provider: str | None = None
    max_bytes: int = MAX_BYTES

    def __post_init__(self) -> None:
        """Reject limits under which no attempt could be made."""
        # A single string is a sequence of strings too, and would be read as one tool for each letter.
        has_tool_names = not isinstance(self.after, str) and all(type(name) is str for name in self.after)
        if not has_tool_names:
            raise ToolDeclarationError(f"after is {self.after!r}: pass the names of tools, as in after=('charge',)")
        for name, timeout in (("timeout", self.timeout), ("undo_timeout", self.undo_timeout)):
            if timeout is not None and timeout <= timedelta():
                raise ToolDeclarationError(f"{name} is {timeout}: pass a positive timedelta")
        for name, attempts in (("max_attempts", self.max_attempts), ("undo_attempts", self.undo_attempts)):
            if attempts is not None and attempts < 1:
                raise ToolDeclarationError(f"{name} is {attempts}: pass 1 or more")
        if not 0 < self.max_bytes <= STORED_MAX_BYTES:
            raise ToolDeclarationError(
                f"max_bytes is {self.max_bytes:,}, and can be 1 to {STORED_MAX_BYTES:,}: "
                "keep larger values in your own store, and pass a reference"
            )


@dataclass(frozen=True, kw_only=True)
class Trust:
    """Which of a call's values an agent may rely on. It may only pass ids that a tool returned in its conversation.

    Args:
        argument_ids: The kind of id in each argument whose name does not show it: with ``{"source": "payment"}``,
            ``source`` is checked like a ``payment_id``. With ``{"order_id": None}``, the user may supply that id, and
            the tool itself must check its owner.
        result_ids: The same for the fields of the result: with ``{"id": "bike"}``, agents can pass the result's ``id``
            on as a ``bike_id``.
        untrusted_output: Whether the result contains text written by third parties, such as an e-mail.
        trusted_fields: The only fields of the result that can be the source of a sensitive value, such as a verified
            sender. A name counts only at the outermost level that has it. By default all fields can, or none with
            ``untrusted_output``.
        sensitive: The arguments that name a call's target, which third parties must not choose: a recipient, an
            account, a URL, a credential, or the thing to delete. After untrusted text, a call needs an approval unless
            their values come from the user or a trusted tool, as must each link in another argument. An effect without
            a sensitive value always needs one then. The ``url`` of a read is sensitive by default.
        owns: For each kind of id, a function that returns whether the id may be used, whether or not a tool returned
            it. Its parameters name the id (``order_id``), the ``principal``, or the ids of a kind that tools returned
            in the conversation (``user_ids``). If it raises, the call is refused.

    Example::

        Trust(argument_ids={"source": "payment"}, result_ids={"id": "refund"})
        Trust(sensitive=("iban",), owns={"order": lambda order_id, principal: buyer(order_id) == principal.user})
    """

    argument_ids: Mapping[str, str | None] = field(default_factory=dict[str, str | None])
    result_ids: Mapping[str, str | None] = field(default_factory=dict[str, str | None])
    untrusted_output: bool = False
    trusted_fields: tuple[str, ...] | None = None
    sensitive: tuple[str, ...] | None = None
    owns: Mapping[str, Callable[..., Awaitable[bool] | bool]] | None = None


class EffectStatus(StrEnum):
    """The status of an effect that a provider lists.

    Attributes:
        IN_EFFECT: The effect exists.
        PASSED_ON: A later call took it over, as a capture does with a hold.
    """

    IN_EFFECT = "stands"
    PASSED_ON = "passed_on"


class ListedEffect(FrozenModel):
    """An effect of a tool as its provider lists it now; undone effects are not listed.

    All that one call has made is one effect. A second one with the same key counts as a duplicate.

    Attributes:
        key: The forward call's idempotency key.
        kind: The type of the provider's object, such as ``payment``.
        id: The provider's id for it.
        amount: The money that it holds or has captured, in minor units.
        currency: The amount's ISO 4217 code, in lower case.
        status: Whether a later call has taken it over.
        args: The forward call's arguments, as far as the provider returns them.
    """

    key: str
    kind: str
    id: str
    amount: int | None = None
    currency: str | None = None
    status: EffectStatus = EffectStatus.IN_EFFECT
    args: JsonObject = Field(default={})


@dataclass(frozen=True, kw_only=True)
class Monitoring:
    """What operators' checks and reports need to know about a tool.

    Args:
        list_effects: Lists this tool's effects that are still in effect, for ``countermand saga reconcile``.
        money: What a call does with the ``Money`` in its result, for batch reports and the list of orders.
        summary: What a call adds to its order's line in that list, as a template over the fields of its arguments and
            its result: ``"{nights} nights in {city}"``. By default its name and its first arguments.
    """

    list_effects: Callable[[], Awaitable[list[ListedEffect]]] | None = None
    money: MoneyMove | None = None
    summary: str = ""


class ToolOptions(TypedDict, total=False):
    """The keyword arguments that all tool decorators accept.

    Attributes:
        approval: When a person must approve a call: ``always``, ``never``, or ``irreversible``. The last is the
            default, and asks only if the tool is irreversible.
        locks: Business keys that no other saga may change until this one has committed or the step is undone, as
            templates over the arguments: ``["account:{source}", "sku:{items.sku}"]``.
        once_per: The arguments that identify a business action: ``["order_id"]``. A call with the same values, in any
            saga of the application and tenant, gets the first one's result and is not made, unless that was undone.
        outbox: With True, the call of an irreversible tool is queued, and runs only if the saga commits.
        formerly: The names that the tool had in earlier releases, the oldest first. It undoes the calls that were
            recorded under them, and its ``once_per`` counts those calls.
        execution: An ``Execution``: timeouts, retries, the order of calls, size limits and a shared rate.
        trust: A ``Trust``: ids, their owners, and untrusted text.
        monitoring: A ``Monitoring``: what reconciliation and reports need.

    Example::

        @compensable(undo=lambda result: airline.cancel(result), approval="always", locks="seat:{seat}")
        def book_seat(seat: str) -> str:
            return airline.book(seat)
    """

    approval: Approval
    locks: str | Sequence[str]
    once_per: str | Sequence[str]
    outbox: bool
    formerly: str | Sequence[str]
    execution: Execution
    trust: Trust
    monitoring: Monitoring
