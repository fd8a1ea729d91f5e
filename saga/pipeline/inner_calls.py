"""The declared tools that a tool's call, or its undo, calls in its own code.

Say ``move`` calls ``book``. If both were steps, a rollback would undo the booking twice. So an inner call is part of
the step around it: it gets a key that is derived from that step's, and its own undo never runs.

The saga is waiting for the outer call, and can't ask, count or lock in the middle of it. So it sends its policy with
each attempt, and an inner call is made only if no rule needs the saga. The verdicts return with the attempt's outcome.

An inner key derives from the inner arguments, and not from the order of the calls, which concurrency may change. So a
resend with a new quote would charge again. It has to repeat a tool's earlier calls before it makes a new one.
"""

import uuid
from collections import Counter, deque
from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import NoReturn

from typing_extensions import override

from countermand.saga.model.activity_inputs import InnerCallRules, InnerVerdict
from countermand.saga.model.errors import (
    AtLeastPartlyDone,
    PartlyDone,
    PerhapsPartlyDone,
    ToolDeclarationError,
    ToolRefused,
)
from countermand.saga.model.pending import StillPending
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.toolset import bound, runs_on_worker
from countermand.saga.model.types import CallOutcome, EffectKind, StepContext
from countermand.saga.pipeline.http_and_network_errors import classify

_MAX_VERDICTS = 1_000
"""How many of an attempt's last verdicts reach the audit log. They have to fit into a payload."""


@dataclass
class InnerCall:
    """One inner call, whose outcome is unknown until it has ended."""

    context: StepContext
    outcome: CallOutcome = CallOutcome.UNKNOWN

    def end(self, outcome: CallOutcome) -> None:
        """Record what the tool's own declaration says of its result."""
        self.outcome = outcome


@dataclass
class OuterAttempt:
    """An attempt whose code may call declared tools. This class is for an undo, which no policy may hold up.

    Attributes:
        call: The context of the attempt.
        scope: The block or graph run in which its code runs; None on a worker.
        has_ended: Whether its code has returned. Work that it has left in the background is no part of it.
    """

    call: StepContext
    scope: object = field(default=None, init=False)
    has_ended: bool = field(default=False, init=False)
    _made: Counter[str] = field(default_factory=Counter[str], init=False)
    _calls: list[InnerCall] = field(default_factory=list[InnerCall], init=False)

    def run_in(self, scope: object) -> None:
        """Record that the code runs in its caller's block or graph run."""
        self.scope = scope

    def begin(self, identity: str) -> InnerCall:
        """Record an inner call by its tool and arguments. Its own key stays the same until its effect is undone."""
        self._made[identity] += 1
        name = f"{self.call.key} {self.call.undone_parts} {identity} {self._made[identity]}"
        key = uuid.uuid5(uuid.NAMESPACE_OID, name)
        inner = InnerCall(self.call.model_copy(update={"key": str(key), "undone_parts": 0}))
        self._calls.append(inner)
        return inner

    def passed_on(self, error: Exception) -> Exception:
        """Return what the outer code gets for the error of an inner call."""
        return error


outer_attempt: ContextVar[OuterAttempt | None] = ContextVar("outer_attempt", default=None)
"""The attempt within whose code the calling code runs."""


@dataclass
class OuterCall(OuterAttempt):
    """An attempt at a step's call, to whose inner calls the policy applies."""

    tool: ToolSpec
    rules: InnerCallRules
    verdicts: deque[InnerVerdict] = field(default_factory=lambda: deque(maxlen=_MAX_VERDICTS), init=False)
    _repeated: set[tuple[str, str]] = field(default_factory=set[tuple[str, str]], init=False)
    _has_read_untrusted: bool = field(default=False, init=False)
    _has_read: bool = field(default=False, init=False)
    _violation: ToolDeclarationError | None = field(default=None, init=False)
    _inner_errors: list[Exception] = field(default_factory=list[Exception], init=False)

    def admit(self, inner: ToolSpec, args: str, *, by_model: bool, may_be_pending: bool, is_sensitive: bool) -> None:
        """Judge an inner call, whose arguments have the digest ``args``. Raises ``ToolDeclarationError``."""
        if self._violation:
            raise self._violation
        needs_step = self._rules_of_any_call(inner) | {"taint": self._distrusts(inner) and is_sensitive}
        is_effect = inner.effect is not EffectKind.READ
        if is_effect:
            needs_step |= self._rules_of_effect(inner) | {"model_call": by_model, "pending": may_be_pending}
        for rule, applies in needs_step.items():
            if applies:
                self.forbid(inner.name, args, rule)
        self._has_read_untrusted |= inner.untrusted_output
        self._has_read |= inner.is_unvouched_read
        if is_effect:
            self._check_unchanged(inner.name, args)
            self.verdicts.append(InnerVerdict(tool=inner.name, args=args, rule="nested"))

    def _check_unchanged(self, inner: str, args: str) -> None:
        """Refuse a new call while one of an earlier attempt is not repeated: it may be that call, with a new key."""
        if not self.tool.idempotent or self.tool.resumes:
            # Then it is not the keys that make a resend safe, but a probe, or the tool's own check of what is missing.
            return
        sent = {digest for tool, digest in self.rules.sent if tool == inner}
        if args in sent:
            self._repeated.add((inner, args))
        elif any((inner, digest) not in self._repeated for digest in sent):
            refusal = (
                f"tool {self.tool.name!r} was resent, and calls {inner!r} with other arguments, which could have a "
                f"second effect: pass values that change into it, or declare resumes=True if it skips what is done"
            )
            self._refuse(InnerVerdict(tool=inner, args=args, rule="nested.changed", refusal=refusal))

    def _distrusts(self, inner: ToolSpec) -> bool:
        is_tainted = self.rules.is_tainted or self._has_read_untrusted or self.tool.untrusted_output
        return is_tainted or (bool(inner.sensitive) and (self.rules.has_read or self._has_read))

    def _rules_of_any_call(self, inner: ToolSpec) -> dict[str, bool]:
        policy = self.rules.policy
        approval = policy.approvals.get(inner.name, inner.approval)
        asks_nobody = ("never",) if inner.effect is EffectKind.IRREVERSIBLE else ("never", "irreversible")
        return {
            "allowlist": policy.tools is not None and inner.name not in policy.tools,
            "approval": approval not in asks_nobody,
            # Limits, ``all_or_none``, and whatever else names a tool.
            "policy": inner.name in policy.model_copy(update={"approvals": {}}).ruled_tools,
            "ownership": policy.check_ownership and bool(inner.owns or inner.argument_ids),
        }

    def _rules_of_effect(self, inner: ToolSpec) -> dict[str, bool]:
        outer = self.tool
        return {
            # A read has no undo, and no undo covers an irreversible call: a rollback would report either as undone.
            inner.effect.value: outer.effect not in {inner.effect, EffectKind.IRREVERSIBLE},
            "price": self.rules.policy.limits.bounds_purchases and not inner.free,
            "paid_by": inner.paid_by is not None,
            "taint": self._distrusts(inner) or inner.untrusted_output,
            # The outer call is resent after any fault, and would repeat the inner effect.
            "idempotent": outer.idempotent and not inner.idempotent,
            "locks": bool(inner.locks),
            "once_per": bool(inner.once_per),
            "outbox": inner.outbox,
            # The attempt's own rate slot covers only its own provider.
            "provider": inner.provider not in {None, outer.provider},
            "worker": runs_on_worker(inner),
        }

    def forbid(self, inner: str, args: str, rule: str) -> NoReturn:
        """Refuse an inner call. This fails the saga, even if the outer code handles the error."""
        refusal = (
            f"tool {self.tool.name!r} calls the declared tool {inner!r}, whose rule {rule!r} needs a step of its own: "
            f"call it outside of {self.tool.name!r}, or remove the outer declaration"
        )
        self._refuse(InnerVerdict(tool=inner, args=args, rule=f"nested.{rule}", refusal=refusal))

    def _refuse(self, verdict: InnerVerdict) -> NoReturn:
        self.verdicts.append(verdict)
        self._violation = ToolDeclarationError(verdict.refusal)
        raise self._violation

    @override
    def passed_on(self, error: Exception) -> Exception:
        if isinstance(error, PartlyDone | StillPending):
            # Its result or reference would be taken for that of the outer call.
            return AtLeastPartlyDone(f"an inner call has not finished: {error}")
        self._inner_errors.append(error)
        return error

    @contextmanager
    def running(self) -> Generator[None]:
        """Surround the outer call, and keep its error from saying "no effect" where that is not certain."""
        try:
            with bound(outer_attempt, self):
                yield
        except (PartlyDone, StillPending):
            raise
        except Exception as error:
            # No retry can correct a declaration. But a request without a response still has to be watched for.
            is_forbidden = self._violation is not None and not classify(error).is_transient
            if not is_forbidden and not isinstance(error, ToolRefused):
                raise
            outcomes = {inner.outcome for inner in self._calls}
            if CallOutcome.UNKNOWN in outcomes:
                raise AtLeastPartlyDone(str(error)) from error
            if CallOutcome.DONE in outcomes:
                raise PartlyDone(str(error)) from error
            if is_forbidden or error in self._inner_errors:
                # An inner refusal says nothing about what the outer tool's own code has done before.
                raise PerhapsPartlyDone(str(error)) from error
            raise
        finally:
            self.has_ended = True


def outer_call() -> OuterCall | None:
    """The step's call within whose code the calling code runs; None within an undo."""
    outer = outer_attempt.get()
    return outer if isinstance(outer, OuterCall) else None
