"""A tool as the executor sees it: a forward function, and how its effect is undone."""

import json
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Any, Protocol, Self

from pydantic import BaseModel, JsonValue

from countermand.saga.model.changed_values import UndoPreview
from countermand.saga.model.declaration_site import DeclarationSite
from countermand.saga.model.default_timeouts import (
    CALL_TIMEOUT,
    EFFECT_TIMEOUT,
    LANDS_WITHIN,
    MAX_RATE_WAIT,
    SHORT_WAIT,
    VISIBLE_WITHIN,
)
from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.lock_names import action_values, lock_names
from countermand.saga.model.policy import Money
from countermand.saga.model.secret_fields import secret_field
from countermand.saga.model.tool_options import (
    Approval,
    Evidence,
    ListedEffect,
    MoneyMove,
    ProbeBy,
    UndoBy,
)
from countermand.saga.model.types import (
    EffectKind,
    JsonObject,
    ObjectSnapshot,
    OptionalMode,
    Principal,
    ProbeAnswer,
    ProbeResult,
    StepContext,
    UndoResult,
)


@dataclass(frozen=True, kw_only=True)
class SnapshotReaders:
    """The functions by which a saga reads the object of a call. Each takes the call's context and its arguments.

    Attributes:
        before: Reads the object that the call is about to change. Raises ``ToolRefused`` if no undo could restore it.
        after: Reads it again after the call. Returns None if there is no snapshot from before.
        intended: Returns the fields that the call was to set, and reads nothing.
        outcome: Takes what ``after`` has returned too, and says whether that shows the intended change.
        write_stale: For ``countermand check``: returns whether the provider rejects a write with an old version.
    """

    after: Callable[[StepContext, BaseModel], Awaitable[ObjectSnapshot | None]]
    before: Callable[[StepContext, BaseModel], Awaitable[ObjectSnapshot]]
    intended: Callable[[StepContext, BaseModel], Awaitable[JsonObject]]
    outcome: Callable[[StepContext, BaseModel, ObjectSnapshot], Awaitable[ProbeAnswer]]
    write_stale: Callable[[StepContext, BaseModel], Awaitable[bool]] | None = None


class AnswerListener(Protocol):
    """The process that holds the object which a call has returned, for its caller and for its undo."""

    def __call__(self, *, is_refusal: bool) -> None:
        """Hear that a lookup has not confirmed that object as the call's result, or has shown it to be a refusal."""


def _nobody_listens(*, is_refusal: bool) -> None:
    """A call on a worker leaves nothing but its record."""


@dataclass(frozen=True, kw_only=True)
class ToolSpec[ArgsT: BaseModel = Any, ResultT: BaseModel = Any]:
    """The specification of a tool: the ``declaration`` of a declared tool.

    The attributes not listed here are its options: see ``tools/options.py``.

    Attributes:
        name: What agents call it; also the Temporal activity's type.
        description: What the model reads.
        effect: ``read``, ``compensable`` or ``irreversible``.
        args: The arguments' model, the tool's schema for the LLM.
        result: The result's model.
        forward: Makes the call. Raises ``ToolRefused``, ``ToolUnavailable`` or ``StillPending``.
        undo: Undoes it; a no-op if the call never had an effect. Its last argument is the call's result, or None when
            the outcome is unknown.
        undo_name: What reports and notifications call the undo.
        undoable: Asks whether the effect may still be undone; read-only. It takes the arguments of ``undo``.
        probe: Asks whether the call landed; read-only.
        preview: Looks at what the undo of a committed call would find, and changes nothing.
        tracking: Set if the tool is restorable.
        is_restorable: Whether the saga records the object's value before the call, and the undo writes that back.
        is_versioned: Whether the provider rejects that write if the object has changed since the undo has read it.
        lands_at_once: Whether no write can land once the tool's code has ended: ``lands_within=0``.
        declared_timeout: The option ``timeout``.
        restore: Turns a recorded result into the value that the function would return; raises if it does not fit.
        check_result: Raises ``ToolError`` if ``success`` or ``refusals`` says that a recorded result is a failure.
        answer_in: Turns a recorded result into the words of the tool.
        evidence: What shows that a call has worked.
        overrule_answer: Is told if the lookup and the answer of a call disagree.
        free: Whether a tool without a ``price`` is known to cost nothing, as by ``price="free"``.
        argument_ids: The arguments in the option ``ids``, under their names and aliases, with their kinds.
        result_ids: The same for the paths in the result.
        untrusted_output: Whether a result taints its session: ``trusted_output`` is False, or lists fields.
        trusted_fields: If set, the only fields of the result that can be the source of a sensitive value.
        sensitive: If set, the values of these arguments are traced to their sources, and the links in all others.
        compute_locks: Returns the names of a call's locks, if the option ``locks`` is a function.
        lock_keys: The paths in ``locks`` that no schema confirms. A call is refused unless it has a value at each.
        template_defaults: The defaults that a plain JSON schema gives to the arguments in ``locks`` and ``once_per``.
            Unlike those of a pydantic model, they are not among a call's recorded arguments.
        needs_worker: Whether its call needs a worker's event loop and context, and so never runs in its caller.
        dynamic: Whether a workflow built it from a description, as for the tools of a graph. Any other tool in a
            workflow must be the very object that the worker serves.
        site: Where it was declared.
    """

    name: str
    description: str
    effect: EffectKind
    args: type[ArgsT]
    result: type[ResultT]
    forward: Callable[[StepContext, ArgsT], Awaitable[ResultT]] = field(repr=False)
    undo: Callable[[StepContext, ArgsT, ResultT | None], Awaitable[UndoResult]] | None = field(default=None, repr=False)
    undo_name: str | None = None
    undoable: Callable[[StepContext, ArgsT, ResultT | None], Awaitable[bool]] | None = field(default=None, repr=False)
    probe: Callable[[StepContext, ArgsT], Awaitable[ProbeResult[ResultT]]] | None = field(default=None, repr=False)
    restore: Callable[[ResultT], object] | None = field(default=None, repr=False, compare=False)
    check_result: Callable[[StepContext, ArgsT, ResultT], None] | None = field(default=None, repr=False, compare=False)
    answer_in: Callable[[JsonObject], str] = field(default=json.dumps, repr=False, compare=False)
    evidence: Evidence = field(default=Evidence.DECLARATION, repr=False)
    overrule_answer: AnswerListener = field(default=_nobody_listens, repr=False, compare=False)
    preview: Callable[[StepContext, ArgsT], Awaitable[UndoPreview]] | None = field(default=None, repr=False)
    tracking: SnapshotReaders | None = field(default=None, repr=False)
    is_restorable: bool = False
    is_versioned: bool = False
    probe_by: ProbeBy | None = None
    undo_by: UndoBy = UndoBy.VALUES
    approval: Approval = "irreversible"
    locks: tuple[str, ...] = ()
    compute_locks: Callable[[StepContext, ArgsT], Awaitable[list[str]]] | None = field(default=None, repr=False)
    lock_keys: tuple[str, ...] = ()
    once_per: str = ""
    template_defaults: JsonObject = field(default_factory=dict[str, JsonValue], compare=False)
    outbox: bool = False
    only_informs: bool = False
    formerly: tuple[str, ...] = ()
    idempotent: bool = False
    resumes: bool = False
    lands_within: timedelta = LANDS_WITHIN
    lands_at_once: bool = False
    visible_within: timedelta = VISIBLE_WITHIN
    declared_timeout: timedelta | None = None
    max_attempts: int | None = None
    independent_undo: bool = False
    optional: OptionalMode | None = None
    after: tuple[str, ...] = ()
    provider: str | None = None
    argument_ids: Mapping[str, str] = field(default_factory=dict[str, str], compare=False)
    result_ids: Mapping[str, str] = field(default_factory=dict[str, str], compare=False)
    untrusted_output: bool = False
    trusted_fields: tuple[str, ...] | None = None
    sensitive: tuple[str, ...] | None = None
    list_effects: Callable[[], Awaitable[list[ListedEffect]]] | None = field(default=None, repr=False)
    money: MoneyMove | None = None
    summary: str = ""
    price: Callable[[StepContext, ArgsT], Awaitable[Money]] | None = field(default=None, repr=False)
    free: bool = True
    purchase: str | None = None
    paid_by: str | None = None
    owns: Callable[[StepContext, ArgsT], Awaitable[bool]] | None = field(default=None, repr=False)
    needs_worker: bool = field(default=True, repr=False)
    dynamic: bool = False
    site: DeclarationSite = field(default_factory=DeclarationSite, repr=False, compare=False)

    def __post_init__(self) -> None:
        """Reject a secret that would be kept in history, and ``money`` without a field for it."""
        for what, model in (("argument", self.args), ("result", self.result)):
            if field := secret_field(model):
                raise ToolDeclarationError(
                    f"tool {self.name!r}: its {what} {field!r} is a secret, and calls are kept in history: "
                    "pass a reference, and read the secret from your vault or environment in the tool. If it is no "
                    "secret, rename it, or list its values with Literal"
                )
        if self.money is not None and len(self.money_fields) != 1:
            raise ToolDeclarationError(
                f"tool {self.name!r}: money={self.money!r} needs a result with one field of type "
                f"Money, {self.result.__name__} has {len(self.money_fields)}"
            )

    @property
    def declaration(self) -> Self:
        """The tool itself, so that a ``ToolSpec`` satisfies the ``DeclaredTool`` protocol."""
        return self

    @property
    def repeatable(self) -> bool:
        """Whether a retry is safe: the tool is idempotent or a read. A probe is not enough, as a call may land late."""
        return self.idempotent or self.effect is EffectKind.READ

    @property
    def probes_by_values(self) -> bool:
        """Whether the probe would also find the effect of another call."""
        return self.probe_by in {"values", "locks", "quantity"}

    @property
    def has_exact_lookup(self) -> bool:
        """Whether the probe, or the ``read`` that stands for it, finds the effect of this very call."""
        return self.probe is not None and not self.probes_by_values

    @property
    def can_outwait_lag(self) -> bool:
        """Whether a call's activity can wait after its answer until the lookup has to show the effect."""
        # If its process died meanwhile, the answer would be lost, and an empty probe by values would cause a resend.
        longest_wait = min(SHORT_WAIT, self.timeout / 2) if self.has_exact_lookup else timedelta()
        return self.visible_within <= longest_wait

    @property
    def looks_up_refusals(self) -> bool:
        """Whether a lookup that finds nothing after that wait settles that the call was refused."""
        return self.has_exact_lookup and self.lands_at_once and self.can_outwait_lag

    @property
    def is_unvouched_read(self) -> bool:
        """Whether it is a read whose output is declared neither as trusted nor as untrusted."""
        return self.effect is EffectKind.READ and self.trusted_fields is not None and not self.untrusted_output

    @property
    def needs_guard(self) -> bool:
        """Whether the declaration has a rule that only a saga can apply, even to a read."""
        return self.approval == "always" or bool(self.argument_ids or self.owns)

    @property
    def first_name(self) -> str:
        """The name under which the tool was first released. Its ``once_per`` actions keep that name."""
        return self.formerly[0] if self.formerly else self.name

    def under_former_name(self, name: str) -> Self:
        """A copy for the steps that were recorded under one of its former names."""
        return replace(self, name=name)

    def locks_of(self, args: JsonObject, principal: Principal) -> tuple[str, ...]:
        """The names that a call gives to the tool's lock templates."""
        return lock_names(self.locks, self.template_defaults | args, principal)

    def action_of(self, args: JsonObject, principal: Principal) -> list[str]:
        """The values that identify a call's ``once_per`` action; empty if it has none."""
        return action_values(self.once_per, self.template_defaults | args, principal)

    @property
    def undoes_by_key(self) -> bool:
        """Whether the undo finds a step's effect by its key, with or without a fence."""
        return self.undo_by in {UndoBy.KEY, UndoBy.FENCED_KEY}

    def undoes_without_result(self, call: StepContext) -> bool:
        """Whether the undo can identify this call's effect without a result or a probe."""
        return self.undoes_by_key or (self.undo_by is UndoBy.REFERENCE and call.reference is not None)

    @property
    def undo_names_effect(self) -> bool:
        """Whether the undo can hit no other effect than that of its call, and so may run again after it has answered.

        "Remove the lamp from the cart" could hit the lamp that the customer has added since.
        """
        return self.undo_by is not UndoBy.VALUES

    @property
    def undo_needs_locks(self) -> bool:
        """Whether only its locks keep an undo from hitting a later call's effect, also if its request arrives late."""
        return bool(self.locks) and not self.undo_names_effect and not self.is_versioned

    @property
    def fenced(self) -> bool:
        """Whether an undo rules out a late effect, also if the call's outcome is unknown.

        The provider must reject a call that arrives after its undo, and the undo must be able to run without a result.
        """
        return self.undo_by is UndoBy.FENCED_KEY and self.effect is EffectKind.COMPENSABLE

    def late_window(self, call: StepContext) -> timedelta:
        """How long after an attempt has ended without a response its effect may still land, or be hidden."""
        if self.lands_at_once:
            return self.visible_within
        return call.retransmission_time + self.lands_within + self.visible_within

    @property
    def timeout(self) -> timedelta:
        """The time limit of one attempt at a step's call."""
        return self.declared_timeout or (CALL_TIMEOUT if self.effect is EffectKind.READ else EFFECT_TIMEOUT)

    @property
    def lookup_timeout(self) -> timedelta:
        """The time limit of one attempt at a function that only reads: a probe, ``read``, ``price`` or ``owns``."""
        return max(self.declared_timeout or CALL_TIMEOUT, CALL_TIMEOUT)

    @property
    def rate_wait(self) -> timedelta:
        """How long an activity may have to wait for the provider's rate limit, in addition to its time limit."""
        return timedelta() if self.provider is None else MAX_RATE_WAIT

    @property
    def undo_timeout(self) -> timedelta:
        """The time limit of one attempt at the undo."""
        return self.declared_timeout or EFFECT_TIMEOUT

    @property
    def fails_saga(self) -> bool:
        """Whether the saga rolls back when the call's last attempt has failed."""
        if self.optional is None:
            return self.effect is not EffectKind.READ
        # With "ask", only a saga whose client can ask a customer isolates the failure.
        return self.optional is not True

    @property
    def money_fields(self) -> list[str]:
        """The fields of the result that are ``Money``."""
        return [name for name, field in self.result.model_fields.items() if field.annotation is Money]


class DeclaredTool[ArgsT: BaseModel = Any, ResultT: BaseModel = Any](Protocol):
    """A tool that was declared with ``@compensable`` or one of its counterparts, or its ``declaration``."""

    @property
    def declaration(self) -> ToolSpec[ArgsT, ResultT]:
        """The tool as a saga runs it."""
        ...


def check_results_are_judged(tools: Iterable[DeclaredTool]) -> None:
    """Raise ``ToolDeclarationError``, with all their names, for tools whose failure could pass for a success."""
    names = sorted({tool.declaration.name for tool in tools if tool.declaration.evidence is Evidence.NONE})
    if names:
        raise ToolDeclarationError(
            f"nothing shows whether a call of {', '.join(map(repr, names))} has worked, since any result may report a "
            "failure. Say what a success looks like, as in success=lambda call: call.result['status'] == 'paid', or "
            "declare a probe= that looks the call up. If a tool is your own code and raises all its failures, list "
            "the errors that mean 'no effect' instead, as in refusals=[SoldOut], or refusals=() if there are none; "
            "for an MCP tool, that is not enough. If it returns nothing, annotate it with -> None"
        )
