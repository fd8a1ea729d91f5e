"""The declared tools that a tool's call, or its undo, calls in its own code.

Say ``move`` calls ``book``. If both were steps, a rollback would undo the booking twice. If ``book`` were none, it
would escape its limits, locks and key. So the call of ``book`` is refused, and that fails the saga.

A call may read. The saga is waiting for that call, and can't ask or count in the middle of it. So it sends its policy
with each attempt, and an inner read is made only if no rule needs the saga. If the read fails, its error says nothing
about what the outer code has done before, and so is never a refusal of the outer call.

An undo may call any declared tool, such as the agent's own ``cancel_booking``. No policy may hold it up.
"""

import sys
import uuid
from collections import Counter
from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import NoReturn

from countermand.saga.model.activity_inputs import InnerCallRules, InnerVerdict
from countermand.saga.model.errors import PartlyDone, PerhapsPartlyDone, ToolDeclarationError
from countermand.saga.model.pending import StillPending
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.toolset import bound
from countermand.saga.model.types import EffectKind, StepContext
from countermand.saga.pipeline.http_and_network_errors import causes, classify

inner_keys: ContextVar[set[str] | None] = ContextVar("inner_keys", default=None)
"""Collects the keys of the calls that the running undo makes. Unlike a step's key, they don't lead to their saga."""


@dataclass
class OuterAttempt:
    """An attempt whose code may call declared tools. This class is for an undo.

    Attributes:
        call: The context of the attempt.
        scope: The block or graph run in which its code runs; None on a worker.
        has_ended: Whether its code has returned. Work that it has left in the background is no part of it.
        judged_results: The results of its inner calls that their own declarations have found to be successes.
    """

    call: StepContext
    scope: object = field(default=None, init=False)
    has_ended: bool = field(default=False, init=False)
    judged_results: list[object] = field(default_factory=list[object], init=False)
    _made: Counter[str] = field(default_factory=Counter[str], init=False)
    _keys: set[str] | None = field(default_factory=inner_keys.get, init=False)

    def run_in(self, scope: object) -> None:
        """Record that the code runs in its caller's block or graph run."""
        self.scope = scope

    def context_for(self, identity: str) -> StepContext:
        """The context of an undo's next call with this tool and these arguments. A retry gets the same key."""
        self._made[identity] += 1
        name = f"{self.call.key} {self.call.undone_parts} {identity} {self._made[identity]}"
        key = str(uuid.uuid5(uuid.NAMESPACE_OID, name))
        if self._keys is not None:
            self._keys.add(key)
        return self.call.model_copy(update={"key": key, "undone_parts": 0})


outer_attempt: ContextVar[OuterAttempt | None] = ContextVar("outer_attempt", default=None)
"""The attempt within whose code the calling code runs."""


@dataclass
class OuterCall(OuterAttempt):
    """An attempt at a step's call.

    Attributes:
        verdicts: The inner call that was refused, if any.
        inner_errors: What its inner calls have raised, and the causes of that.
    """

    tool: ToolSpec
    rules: InnerCallRules
    verdicts: list[InnerVerdict] = field(default_factory=list[InnerVerdict], init=False)
    inner_errors: list[BaseException] = field(default_factory=list[BaseException], init=False)
    _has_read_untrusted: bool = field(default=False, init=False)
    _has_read: bool = field(default=False, init=False)

    def admit(self, inner: ToolSpec, args: str, *, is_sensitive: bool) -> None:
        """Judge an inner call, whose arguments have the digest ``args``. Raises ``ToolDeclarationError``."""
        if inner.effect is not EffectKind.READ:
            refusal = (
                f"tool {self.tool.name!r} calls the declared tool {inner.name!r}, which has an effect: call both from "
                f"a node, or call {inner.name}.func(...) and let the undo of {self.tool.name!r} cover it"
            )
            self._refuse(InnerVerdict(tool=inner.name, args=args, rule="nested.effect", refusal=refusal))
        policy = self.rules.policy
        needs_step = {
            "allowlist": policy.tools is not None and inner.name not in policy.tools,
            "approval": policy.approvals.get(inner.name, inner.approval) not in ("never", "irreversible"),
            # Limits, ``all_or_none``, and whatever else names a tool.
            "policy": inner.name in policy.model_copy(update={"approvals": {}}).ruled_tools,
            "ownership": policy.check_ownership and bool(inner.owns or inner.argument_ids),
            "taint": is_sensitive and self._distrusts(inner),
        }
        for rule, applies in needs_step.items():
            if applies:
                self.forbid(inner.name, args, rule)
        self._has_read_untrusted |= inner.untrusted_output
        self._has_read |= inner.is_unvouched_read

    def _distrusts(self, inner: ToolSpec) -> bool:
        is_tainted = self.rules.is_tainted or self._has_read_untrusted or self.tool.untrusted_output
        return is_tainted or (bool(inner.sensitive) and (self.rules.has_read or self._has_read))

    def forbid(self, inner: str, args: str, rule: str) -> NoReturn:
        """Refuse an inner read that needs a step."""
        refusal = (
            f"tool {self.tool.name!r} calls the declared tool {inner!r}, whose rule {rule!r} needs a step of its own: "
            f"call it outside of {self.tool.name!r}, or remove the outer declaration"
        )
        self._refuse(InnerVerdict(tool=inner, args=args, rule=f"nested.{rule}", refusal=refusal))

    def _refuse(self, verdict: InnerVerdict) -> NoReturn:
        """The verdict fails the saga, even if the outer code handles the error."""
        self.verdicts = [verdict]
        raise ToolDeclarationError(verdict.refusal)

    @contextmanager
    def running(self) -> Generator[None]:
        """Surround the outer call. A refused inner call says nothing about what the outer code has done before."""
        try:
            with bound(outer_attempt, self):
                yield
        except PartlyDone, StillPending:
            raise
        except Exception as error:
            # No retry can correct a declaration. But a request without a response still has to be watched for.
            if self.verdicts and not classify(error).is_transient:
                raise PerhapsPartlyDone(str(error)) from error
            raise
        finally:
            self.has_ended = True


def outer_call() -> OuterCall | None:
    """The step's call within whose code the calling code runs; None within an undo."""
    outer = outer_attempt.get()
    return outer if isinstance(outer, OuterCall) else None


@contextmanager
def recording_inner_error() -> Generator[None]:
    """Surround a declared tool's call, so that an outer call can tell that tool's error from its own."""
    already_handled = sys.exception()
    try:
        yield
    except Exception as error:
        if outer := outer_call():
            outer.inner_errors.extend(causes(error, already_handled))
        raise


def is_judged_result(value: object) -> bool:
    """Whether this very value is the successful result of a declared tool that the running undo has called."""
    outer = outer_attempt.get()
    return outer is not None and any(value is result for result in outer.judged_results)


def is_of_inner_call(error: BaseException) -> bool:
    """Whether this very error comes from a declared tool that the running call's code has called."""
    outer = outer_call()
    return outer is not None and any(error is inner for inner in outer.inner_errors)
