"""A call on its way to becoming a step: who makes it, and what the guard decides about it."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal, Self

from countermand.saga.audit.entries import Ruling
from countermand.saga.execution.step import Step
from countermand.saga.model.money import Limit, Money
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import Frozen, JsonObject


@dataclass(frozen=True)
class Caller:
    """Who chose a call. An agent's own tools and limits apply in addition to the policy's."""

    agent: str | None = None
    tools: tuple[str, ...] | None = None
    limits: Mapping[str, Limit] = field(default_factory=dict[str, Limit])


@dataclass(frozen=True)
class Call:
    """A call with valid arguments. It has a ``price`` only if a rule depends on that.

    With ``once_per``, it has the name of its ``action``, and is ``repeated`` if that is known to be done.
    """

    tool: AnyTool
    args: JsonObject
    caller: Caller
    price: Money | None = None
    action: str = ""
    repeated: bool = False


class Verdict(Frozen):
    """The policy's decision about one call.

    Attributes:
        agent: The agent that chose the call, if any.
        tool: The tool's name.
        args: The digest of the call's arguments.
        verdict: ``allowed``, ``refused`` or ``needs_approval``.
        rule: The rule that decided.
        reason: An explanation, for people.

    Example::

        broken_rules = [decision.rule for decision in turn.verdicts if decision.verdict == "refused"]
    """

    agent: str | None
    tool: str
    args: str
    verdict: Ruling
    rule: str
    reason: str = ""


@dataclass(frozen=True)
class Consent:
    """An answer to a request for approval. ``by`` is an actor of the audit log."""

    answer: Literal["granted", "refused", "expired", "withdrawn", "waived"]
    by: str
    reason: str = ""

    @classmethod
    def waiver(cls, reason: str | None) -> Self | None:
        """The answer of code that waives an approval; None without a reason."""
        return cls("waived", by="waiver", reason=reason) if reason else None


@dataclass(eq=False)
class Admitted:
    """A call that is registered as a step, and so counts against limits, but may have to wait.

    Attributes:
        awaits_approval: Whether it needs an approval that the journal does not have yet.
        consent: The answer, if it was given in advance or has arrived.
        reservation: The step before it, which counts it against the tenant's daily limit.
    """

    call: Call
    step: Step
    awaits_approval: bool
    consent: Consent | None
    reservation: Step | None

    def refuse(self, reason: str) -> None:
        """Record that neither the step nor its reservation was run."""
        self.step.refuse(reason)
        if self.reservation is not None and self.reservation.task is None:
            self.reservation.refuse(reason)
