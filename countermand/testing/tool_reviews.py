"""Says how each tool of a ``check`` fares under faults, and which lines its declaration lacks.

``check`` can't read a tool's code, so it learns how the tool reports errors by provoking some. It passes an invalid
value for one argument at a time, and repeats a conversation whose slot is then taken. If the providers' state has not
changed, the call has failed without an effect, and the declaration should say so::

    book(at="19:00")           "Booked for 19:00"       the state changes      a success
    book(at="invalid-value")   "That is not a time"     it does not            a refusal, yet it counts as a success
"""

from collections.abc import Generator, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import timedelta
from enum import StrEnum

from typing_extensions import override

from countermand.agents.langgraph.transaction.run_recorder import RunRecorder
from countermand.saga.model.errors import ToolError, ToolRefused
from countermand.saga.model.pending import StillPending
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import FrozenModel, StepContext
from countermand.testing.fault_injection import ObservedWrite
from countermand.testing.recorded_responses import CallNotRecorded
from countermand.testing.result_patterns import (
    ObservedResult,
    refusal_function,
    success_function,
    with_unexpected_error,
)
from countermand.tools.adapters.saga_tool import SagaToolDefinition, ToolInvocation, check_result, content_of
from countermand.tools.call import Call
from countermand.tools.results import is_sentence


class FaultOutcome(StrEnum):
    """How a run ends after a single transient fault.

    Attributes:
        COMPLETES: It commits, with the call's effect once.
        ROLLS_BACK: It is undone.
        NEEDS_PERSON: The call is in doubt.
    """

    COMPLETES = "completes"
    ROLLS_BACK = "rolls back"
    NEEDS_PERSON = "needs a person"


class ToolReview(FrozenModel):
    """What a tool's declaration means for a run, and what to add to it.

    Attributes:
        tool: The tool's name.
        rejected_request: The outcome of a refused connection, HTTP 429 or HTTP 503, unless ``classify=`` decides.
        lost_response: That of a call which takes effect, and whose response does not arrive.
        lost_request: That of a call which times out without an effect.
        additions: Lines of Python for its decorator, and comments.
    """

    tool: str
    rejected_request: FaultOutcome
    lost_response: FaultOutcome
    lost_request: FaultOutcome
    additions: tuple[str, ...] = ()


@dataclass(frozen=True)
class ObservedAttempt:
    """What the code of a declared tool returned, or the ``error`` that it raised."""

    definition: SagaToolDefinition
    step: StepContext | None
    seen: ObservedResult
    error: Exception | None = None

    @property
    def classification(self) -> ToolError | None:
        """How the declaration classifies the attempt; None for a success."""
        classifier = self.definition.classifier
        call = Call(self.seen.args, self.step)
        if self.error is not None:
            return classifier.tool_error(self.error, call)
        try:
            check_result(call.with_result(self.seen.result), classifier)
        except ToolError as classification:
            return classification
        return None


class AttemptObserver(RunRecorder):
    """Keeps the last attempt at each step of a run, by the step's key."""

    def __init__(self) -> None:
        super().__init__()
        self.observed: dict[str, ObservedAttempt] = {}

    @override
    @contextmanager
    def attempt(self, invocation: ToolInvocation, step: StepContext | None) -> Generator[list[object]]:
        definition = invocation.tool.definition
        key = step.step_key if step else ""
        returned: list[object] = []
        try:
            yield returned
        except Exception as error:
            self.observed[key] = ObservedAttempt(definition, step, ObservedResult(None, invocation.chosen), error)
            raise
        self.observed[key] = ObservedAttempt(definition, step, ObservedResult(returned[0], invocation.chosen))


@dataclass
class ToolReviewer:
    """Collects what the runs of a check show of one tool.

    Attributes:
        first: Its first write, in the run without a fault.
        success: That write's attempt; None if the tool's code runs on a worker, where nothing observes it.
        failures: Its attempts that have had no effect.
        needs_sets: Whether it is ``restorable``, and a lost response has left it in doubt.
        needs_checkpointer: Whether it has asked for an approval, and its graph has no checkpointer for that.
    """

    first: ObservedWrite
    success: ObservedAttempt | None
    failures: list[ObservedAttempt] = field(default_factory=list[ObservedAttempt])
    needs_sets: bool = False
    needs_checkpointer: bool = False

    def record_attempt(self, write: ObservedWrite, attempt: ObservedAttempt) -> str:
        """Record an attempt that may have failed. Returns how the declaration misjudges it, if that can be repaired."""
        has_no_effect = bool(self.first.changed) and not write.changed
        if self.success is None or not has_no_effect or isinstance(attempt.error, CallNotRecorded):
            return ""
        classification = attempt.classification
        looks_like_success = classification is None and success_function(self.success.seen, [attempt.seen]) is None
        if looks_like_success or isinstance(classification, StillPending):
            return ""

        self.failures.append(attempt)
        if classification is None:
            return "a call without an effect counts as a success"
        if isinstance(classification, ToolRefused) or self._refusal_for(attempt) is None:
            return ""
        return "a call without an effect counts as unknown"

    def review(self, recovery_timeout: timedelta) -> ToolReview:
        """Describe the tool, for runs that wait this long for a fault to pass."""
        tool = self.first.tool
        rejected = _outcome_without_effect(tool, tool.visible_within, recovery_timeout)
        can_find_call = tool.repeatable or tool.probe is not None
        lost_response = FaultOutcome.COMPLETES if can_find_call else _outcome_of_giving_up(tool)
        return ToolReview(
            tool=tool.name,
            rejected_request=rejected,
            lost_response=FaultOutcome.NEEDS_PERSON if self.needs_sets else lost_response,
            lost_request=_outcome_without_effect(tool, tool.late_window(self.first.call), recovery_timeout),
            additions=(*self._lines_for_results(), *self._lines_for_faults()),
        )

    def _lines_for_results(self) -> Iterator[str]:
        if self.success is None:
            return
        declared = self.success.definition.declared
        returned = [failure.seen for failure in self.failures if failure.error is None]
        raises_its_errors = bool(self.failures) and not returned
        may_return_errors = returned or (is_sentence(content_of(self.success.seen.result)) and not raises_its_errors)
        if (
            declared.options.get("success") is None
            and may_return_errors
            and (source := success_function(self.success.seen, returned))
        ):
            yield f"success={source},"

        undeclared = [failure for failure in self.failures if not isinstance(failure.classification, ToolRefused)]
        if refusals := [*dict.fromkeys(filter(None, map(self._refusal_for, undeclared)))]:
            yield "# Check in its code that these come only before its write, and add its other refusals."
            yield f"refusals=[{', '.join(refusals)}],"
        elif self._refuses_any_error(returned):
            yield "# Its refusals match any error, also one after its write. Match each refusal's own words."

    def _refusal_for(self, failure: ObservedAttempt) -> str | None:
        """The member of ``refusals`` that covers a failure; None if any would cover too much."""
        if failure.error is None:
            return refusal_function(failure.seen, self.success.seen) if self.success else None
        kind = failure.definition.classifier.error_rules().type_to_declare(failure.error)
        return kind.__name__ if kind else None

    def _refuses_any_error(self, returned: Sequence[ObservedResult]) -> bool:
        if self.success is None:
            return False
        unexpected = (
            Call(seen.args, self.success.step).with_result(with_unexpected_error(seen.result)) for seen in returned
        )
        return any(map(self.success.definition.classifier.matches_refusal, unexpected))

    def _lines_for_faults(self) -> Iterator[str]:
        tool = self.first.tool
        if not tool.repeatable and tool.probe is None:
            yield "# Look the call up: return what it would have returned, or None if it had no effect."
            yield '# If equal calls are possible, save the key of a StepContext with each, and add probe_by="key".'
            yield "probe=lambda call: ...,"
        if self.needs_sets:
            yield "# The fields that the call sets, with their new values as read= shows them."
            yield "sets=lambda call: {...},"
        if self.needs_checkpointer:
            yield "# Its approval fails a run of invoke(). Give the graph a checkpointer, or lift the approval."
            yield 'approval="never",'


def _outcome_without_effect(tool: ToolSpec, wait: timedelta, recovery_timeout: timedelta) -> FaultOutcome:
    """The outcome of an attempt without an effect, which a probe proves after this wait (``ForwardRecovery``)."""
    if tool.repeatable or (tool.probe is not None and wait < recovery_timeout):
        return FaultOutcome.COMPLETES
    return _outcome_of_giving_up(tool)


def _outcome_of_giving_up(tool: ToolSpec) -> FaultOutcome:
    can_rule_out_effect = tool.probe is not None or (tool.undo is not None and tool.undoes_by_key)
    return FaultOutcome.ROLLS_BACK if can_rule_out_effect else FaultOutcome.NEEDS_PERSON
