"""Judges a run by the providers' state, and says what to repair or to declare.

A saga's report can't show that its undos work: an undo that does nothing also returns. So after a rollback, the state
must be as it was before that saga's first write.
"""

import json
import re
from collections.abc import Collection, Iterator, Sequence

from countermand.agents.langgraph.transaction.run_recorder import for_recording
from countermand.saga.model.conflicts import NOT_UNDOABLE
from countermand.saga.model.errors import ToolError, ToolRefused
from countermand.saga.model.pending import StillPending
from countermand.saga.model.reports import Residual, ResidualStatus
from countermand.testing.fault_injection import FaultInjector, InjectedFault, ObservedWrite
from countermand.testing.generated_values import GeneratedValueMap
from countermand.testing.observed_run import ObservedRun
from countermand.testing.provider_state import ProviderState
from countermand.testing.recorded_responses import CallNotRecorded
from countermand.testing.replay.player import ObservedAttempt
from countermand.testing.replay.report import Finding, diff_of
from countermand.tools.adapters.saga_tool import check_result

_REPAIR_UNDO = "Repair its undo=. If it rightly makes a row anew, leave that row's id out of the state."

_REPAIR_SETS = "Only the fields in sets= are restored: add the others there, and to read=. Or repair its write=."

_NO_REFUSAL = "That answer can follow the write: take it out of refusals=, and declare probe= or partly_done=."

_AMBIGUOUS = (
    "That answer has also come with a change, so it is no refusal: declare probe=, or let the tool's answers differ."
)

_IF_BEFORE = "If it never follows the write, as the answer of a catch-all except can, add to refusals=:"

_SHORTEST_WORDS = 4
_LONGEST_WORDS = 200

_JUDGE_UNDO = "Declare undo_success= or probe=. Or let the undo raise if it fails, and return None."

_STOP_EARLIER = (
    "An undoable= has said no, so no undo was tested. If that is right, check a conversation that ends earlier."
)

_ADVICE_BY_FAULT = {
    InjectedFault.LOST_RESPONSE: "Its undo or probe misses a call without a result: send the idempotency_key.",
    InjectedFault.LATE_REQUEST: "A call can land after its undo: declare undo_by='key', to watch for it.",
    InjectedFault.KILL: "Its undo needs what only the calling process has: return it, or list it in undo_context=.",
    InjectedFault.FAILING_UNDO: "Its undo is not repeatable: make a second undo of the same call do nothing.",
    InjectedFault.OTHER_CUSTOMERS: "Undo only the call's own effect, or raise ToolRefused on a conflict.",
    InjectedFault.EDITED_MEANWHILE: "It erases a person's change: declare the tool restorable, or declare undoable=.",
}
"""What is wrong with an undo that works without this fault."""


def tools_without_change(writes: Sequence[ObservedWrite]) -> set[str]:
    """The tools that have returned a result, although none of their calls has changed the state."""
    shown = {write.tool.name for write in writes if write.changed}
    return {write.tool.name for write in writes if write.result is not None} - shown


async def findings_of_calls(injector: FaultInjector, writes: Sequence[ObservedWrite]) -> list[Finding]:
    """Check that the state, the reads and the probes show the effects of these successful writes."""
    unseen = tools_without_change(writes)
    findings: list[Finding] = []
    for write in writes:
        if write.tool.name in unseen and not write.is_irreversible:
            problem = f"{write.description} has reported success, and the providers' state has not changed"
            advice = "Check that the tool saves its change. If it does, pass a state= that shows it."
        elif write.was_pending and write.tool.probe_by == "values":
            problem = f"{write.description} has returned Pending, and its probe can't tell it from an equal call"
            advice = "Let the probe look for call.key or call.reference, and declare probe_by='key' or 'reference'."
        elif write.has_lagging_read:
            problem = f"the read= of {write.description} does not show the call's change"
            advice = "Read without a cache or a replica, and return every field."
        elif await injector.probe_misses(write):
            problem = f"the probe of {write.description} misses its effect, so a lost response would double it"
            advice = "Repair its probe=, or let the call send the key or the values that the probe looks for."
        else:
            continue
        findings.append(Finding(message=write.message, problem=problem, advice=advice, tool=write.tool.name))
    return findings


def findings_of_fault(injector: FaultInjector) -> Iterator[Finding]:
    """Yield what the injector has noticed itself."""
    tool = injector.point.tool
    may_be_refused = injector.point.fault in {InjectedFault.REFUSAL, InjectedFault.LATE_REQUEST}
    if injector.target and not (injector.target.was_accepted or may_be_refused):
        yield Finding(
            problem=f"{injector.target.description} has failed by itself, so the fault has tested nothing",
            advice="Repair the run without a fault first, and reset your providers before each run.",
        )
    if injector.doubled:
        yield Finding(
            problem=f"a repeated request of {tool} has its effect twice",
            diff=diff_of([], injector.doubled),
            advice="Send the idempotency_key to the provider, or declare idempotent=False.",
            tool=tool,
        )
    if injector.accepts_stale:
        yield Finding(
            problem=f"the provider of {tool} takes a write with an old version",
            advice="Send the version, or remove version=.",
            tool=tool,
        )
    for unknown in injector.unknown_elsewhere:
        advice = "Pass it to Countermand() or sagas.add()."
        yield Finding(problem=f"no other process can undo {unknown}", advice=advice, tool=unknown)


def findings_of_residuals(run: ObservedRun) -> Iterator[Finding]:
    """Yield a finding for each cause of the effects that a saga has left to a person, the newest first."""
    unresolved = run.needing_operator()
    has_objection = any(residual.conflict == NOT_UNDOABLE for _, residual in unresolved)
    # An effect that only stays because of another is not at fault.
    causes = [each for each in unresolved if each[1].status not in {ResidualStatus.WAITING, ResidualStatus.IN_EFFECT}]
    for write, residual in causes[: 1 if has_objection else None] or unresolved[:1]:
        problem = f"{write.description} is left to a person: {residual.message}"
        if (cause := run.reports[write.call.saga_id].cause) and run.injector.target is None:
            problem += f"\nIts saga has ended because: {cause.message}"
        advice = _STOP_EARLIER if has_objection else _advice_for_residual(write, residual, run.injector)
        blames_undo = residual.status not in {ResidualStatus.IN_EFFECT, ResidualStatus.IN_DOUBT}
        yield Finding(
            message=write.message, problem=problem, advice=advice, tool=write.tool.name, blames_undo=blames_undo
        )


def _advice_for_residual(write: ObservedWrite, residual: Residual, injector: FaultInjector) -> str:
    if residual.status is ResidualStatus.IN_EFFECT:
        pivots = ", ".join(other.tool.name for other in injector.writes if other.is_irreversible)
        return f"Nothing is rolled back after {pivots}: call it last, or declare outbox=True."
    if residual.status is not ResidualStatus.IN_DOUBT:
        return _JUDGE_UNDO if residual.status is ResidualStatus.UNCLEAR else _advice_for_undo(write, injector)
    if write is not injector.target:
        return "If its error comes only before its write, list it in refusals=. Otherwise declare probe=."
    if write.is_irreversible:
        return "Declare probe=, so that a lost response needs no person."
    if write.tool.is_restorable:
        return "Let sets= return the values as read shows them, so that a call without a response is recognized."
    return "Take an idempotency_key, send it to the provider, and declare undo_by='key'; or declare probe=."


def _advice_for_undo(write: ObservedWrite, injector: FaultInjector) -> str:
    # A kill affects the undos of all writes; a fault with a target, only that one's.
    is_affected = injector.target in {None, write} or injector.point.fault is InjectedFault.KILL
    repair = _REPAIR_SETS if write.tool.is_restorable else _REPAIR_UNDO
    return _ADVICE_BY_FAULT.get(injector.point.fault, repair) if is_affected else repair


def findings_of_state(
    run: ObservedRun,
    expected: ProviderState,
    actual: ProviderState,
    ignored: Collection[str] = (),
    *,
    saga_id: str = "",
) -> Iterator[Finding]:
    """Yield findings if the undos have left another state. Each wrong value is blamed on its last write.

    Irreversible effects may remain: those of the saga since which the state is ``expected``, or by default of all.
    """
    wrong = expected.differing(actual).difference(ignored, run.irreversible_paths(saga_id))
    for write in reversed(run.injector.writes):
        if own := wrong & (write.changed | write.undo_changed):
            wrong -= own
            counts_as_refused = run.was_refused(write)
            yield Finding(
                message=write.message,
                problem=f"{write.description} has changed the providers' state, and counts as refused"
                if counts_as_refused
                else f"the undo of {write.description} has not restored the providers' state",
                diff=diff_of(expected.describe(own), actual.describe(own)),
                advice=_NO_REFUSAL if counts_as_refused else _advice_for_undo(write, run.injector),
                tool=write.tool.name,
                blames_undo=not counts_as_refused,
            )
    if wrong:
        yield Finding(
            problem="something besides the steps has changed the providers' state, so no rollback undoes that",
            diff=diff_of(expected.describe(wrong), actual.describe(wrong)),
            advice="Declare the tool that has this effect.",
        )


def findings_of_false_refusal(write: ObservedWrite, attempt: ObservedAttempt) -> Iterator[Finding]:
    """Yield a finding if a call that has changed the state counts as refused."""
    if not write.was_accepted and isinstance(_verdict_on(write, attempt), ToolRefused) and write.tool.probe is None:
        problem = f"{write.description} has changed the providers' state, and counts as refused"
        yield Finding(problem=problem, advice=_NO_REFUSAL, tool=write.tool.name)


def findings_of_no_effect(
    write: ObservedWrite, attempt: ObservedAttempt, success: ObservedAttempt, with_change: Sequence[ObservedAttempt]
) -> Iterator[Finding]:
    """Yield a finding unless a call that has changed nothing counts as refused, or looks just like a ``success``.

    The refusal that it proposes matches none of the tool's answers that have come ``with_change``.
    """
    name = write.tool.name
    verdict = _verdict_on(write, attempt)
    if isinstance(attempt.error, CallNotRecorded) or isinstance(verdict, ToolRefused | StillPending):
        return
    if attempt.error is not None:
        # An error that could also follow a write, such as a timeout, rightly counts as unknown.
        rules = attempt.invocation.tool.definition.classifier.error_rules()
        if kind := rules.type_to_declare(attempt.error):
            is_ambiguous = any(each.error and isinstance(rules.unwrap(each.error), kind) for each in with_change)
            yield Finding(
                problem=f"{write.description} has raised {kind.__name__} without an effect, which counts as unknown",
                advice=_AMBIGUOUS if is_ambiguous else f"{_IF_BEFORE}\n  {kind.__name__},",
                tool=name,
            )
        return

    if write.tool.looks_up_refusals and not write.was_accepted:
        return
    # A call that is not accepted has an answer which its lookup has not confirmed.
    is_success = verdict is None and write.was_accepted
    like_success = _without_arguments(success), _without_arguments(attempt)
    if is_success and GeneratedValueMap(writes=[name]).matches(*like_success, name):
        return
    test = _test_of_refusal(attempt, [success, *with_change])
    advice = f"{_IF_BEFORE}\n  {test}," if test else _AMBIGUOUS
    yield Finding(
        problem=f"{write.description} has returned {for_recording(attempt.result)!r:.200} without an effect, which "
        f"counts as {'a success' if is_success else 'unknown'}",
        advice=f"Declare success=.\n{advice}" if is_success else advice,
        tool=name,
    )


def _verdict_on(write: ObservedWrite, attempt: ObservedAttempt) -> ToolError | None:
    """What its declaration makes of a call's answer; None for a success."""
    classifier = attempt.invocation.tool.definition.classifier
    call = attempt.invocation.as_call(write.call)
    if attempt.error is not None:
        return classifier.tool_error(attempt.error, call)
    try:
        check_result(call.with_result(attempt.result), classifier)
    except ToolError as error:
        return error
    return None


def _test_of_refusal(attempt: ObservedAttempt, others: Sequence[ObservedAttempt]) -> str:
    """The code of a function that matches this result, and none of the others; empty if there is none."""
    results = attempt.invocation.tool.definition.results
    result = results.for_declaration(attempt.result)
    other_results = [results.for_declaration(each.result) for each in others if each.error is None]
    if result is None or result is False:
        return "" if any(each is result for each in other_results) else f"lambda call: call.result is {result}"

    # The words must also fit a call with other values. Quotes and line breaks are escaped in the ``str`` of a dict.
    echoes = [rf"(?<!\w){re.escape(str(value))}(?!\w)" for value in attempt.invocation.chosen.values() if str(value)]
    recorded = for_recording(result)
    texts = [recorded] if isinstance(recorded, str) else [str(each) for each in ProviderState(recorded).leaves.values()]
    parts = [part.strip(" .,:(") for text in texts for part in re.split("|".join([*echoes, r"""[\n"'\\]|\d+"""]), text)]
    words = max((part[:_LONGEST_WORDS] for part in parts), key=len, default="")
    if len(words) < _SHORTEST_WORDS or words not in str(result) or not words.isprintable():
        is_same = any(each == result for each in other_results)
        return "" if is_same else "lambda call: <whether call.result is this answer>"
    if any(words in str(each) for each in other_results):
        return ""
    return f"lambda call: {json.dumps(words, ensure_ascii=False)} in str(call.result)"


def _without_arguments(attempt: ObservedAttempt) -> str:
    """A result without the arguments that it echoes. "Removed lamp" and "Removed invalid-value" then look alike."""
    text = str(for_recording(attempt.result))
    for value in attempt.invocation.chosen.values():
        text = re.sub(rf"(?<!\w){re.escape(str(value))}(?!\w)", "0", text)
    return text
