"""Compares a replayed conversation with its bundle, message by message.

Only the first difference is reported, since the later ones mostly follow from it. So causes come before their effects:
a call before the model that reads its result, and both before the reply.
"""

import json
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import chain
from operator import eq

from pydantic import JsonValue

from countermand.agents.langgraph.transaction.rollback_notices import describe_call
from countermand.agents.langgraph.transaction.run_recorder import RecordedError, RecordedToolCall
from countermand.saga.model.exception_formatting import as_one_line
from countermand.saga.model.serialization import EXACT_VALUE
from countermand.saga.model.types import CallOutcome, JsonObject
from countermand.testing.generated_values import ids_in
from countermand.testing.recorded_responses import CallNotRecorded
from countermand.testing.replay.bundle import BundledMessage, BundledStep, ReplayBundle
from countermand.testing.replay.player import ToolResultPlayer
from countermand.testing.replay.report import Finding, diff_of, lines_of

_Call = BundledStep | RecordedToolCall

_VOLATILE = "If a value changes from run to run, reset it before the test, or match it with volatile=."


@dataclass(frozen=True)
class MessageComparison:
    """What a message of a ``bundle`` has caused ``then``, and ``now``.

    ``actual_steps`` are those of all messages. The ``undeclared`` tools may have effects, and make no steps.
    """

    bundle: ReplayBundle
    then: BundledMessage
    now: BundledMessage
    actual_steps: Sequence[BundledStep]
    player: ToolResultPlayer
    undeclared: Collection[str]

    def all_differences(self) -> Iterator[Finding]:
        """Yield the differences of a replay."""
        return chain(
            self._approvals(self.now, "a call asks for an approval that is not recorded"),
            self._calls(self._calls_of(self.then), self._calls_of(self.now)),
            self._repeats(self.undeclared),
            self._approvals(self.then, "a call no longer asks for its approval"),
            self._steps(),
            self._dialogue(),
            self._state(),
        )

    def differences_before_ending(self) -> Iterator[Finding]:
        """Yield the differences of a message that is meant to end differently. It must make the recorded steps."""
        missing, _ = _unmatched(self.then.steps, self.now.steps, self._is_same_call)
        for step in missing:
            yield self._missing_call(step, self.now.steps)
        if self.now.error == CallNotRecorded.__name__:
            yield Finding(problem="the graph gets further than its recording")
        yield from self._state()

    def differences_without_saga(self) -> Iterator[Finding]:
        """Yield the differences of a plain run, which has no steps and no approvals."""
        yield from self._repeats({step.tool for step in self.bundle.steps})
        yield from self._calls(self._calls_in_graph(self.then), self._calls_in_graph(self.now))
        yield from self._dialogue()

    def _repeats(self, tools: Collection[str]) -> Iterator[Finding]:
        """Yield a finding for each call of these tools beyond the recorded ones."""
        _, extra = _unmatched(self._calls_in_graph(self.then), self._calls_in_graph(self.now), self._is_same_call)
        for call in extra:
            if call.tool in tools:
                yield Finding(problem=f"{_title_of(call)} is called once more")

    def _approvals(self, message: BundledMessage, problem: str) -> Iterator[Finding]:
        """Yield a finding if this one of the two messages has an approval that the other lacks."""
        expected = [each.question for each in self.then.approvals]
        actual = [each.question for each in self.now.approvals]
        is_same = self.player.replacements.is_same
        pairs = [(old, new) for old in expected for new in actual if is_same(old, new)]
        if any(all(each.question not in pair for pair in pairs) for each in message.approvals):
            yield Finding(problem=problem + self._unexpected_answer(), diff=self._diff(expected, actual))

    def _calls_of(self, message: BundledMessage) -> list[_Call]:
        return [*self._calls_in_graph(message), *(step for step in message.steps if step.tool in self._outside_graph)]

    def _calls_in_graph(self, message: BundledMessage) -> list[_Call]:
        # Say the tool ``plan_trip`` called ``search``. If ``plan_trip`` is recorded, that call is rightly missing.
        runs = self.player.real.includes_undeclared
        left_out = self._outside_graph | self.bundle.without_commands
        return [call for call in message.tool_calls if call.tool not in left_out and all(map(runs, call.inside))]

    @cached_property
    def _outside_graph(self) -> set[str]:
        return {step.tool for step in self.bundle.steps} - self.bundle.tools_in_graph

    def _calls(self, then: Sequence[_Call], now: Sequence[_Call]) -> Iterator[Finding]:
        """Compare calls and real results. A paused node repeats its reads, so this does not count calls."""
        unexpected = [new for new in now if not any(self._is_same_call(old, new) for old in then)]
        for index, old in enumerate(then):
            made = [new for new in now if self._is_same_call(old, new)]
            if not made:
                yield self._missing_call(old, unexpected)
            elif self._has_run(old) and not any(self._is_same_result(old, new) for new in made):
                repeats = sum((other.tool, other.args) == (old.tool, old.args) for other in then[:index])
                new = made[min(repeats, len(made) - 1)]
                diff = self._diff(_result_of(old), _result_of(new))
                yield Finding(problem=f"{_title_of(new)} has another result", diff=diff, advice=_VOLATILE)
        for new in unexpected:
            yield Finding(
                problem=f"{_title_of(new)} is called, and is not recorded", diff=self._diff(None, _call_of(new))
            )

    def _has_run(self, call: _Call) -> bool:
        """Whether a call's code has run again. That of a handoff always does."""
        is_handoff = isinstance(call, RecordedToolCall) and call.command is not None
        return is_handoff or self.player.real.includes(call.tool)

    def _missing_call(self, old: _Call, unexpected: Sequence[_Call]) -> Finding:
        instead = min(unexpected, key=lambda new: new.tool != old.tool, default=None)
        problem = f"{_title_of(old)} is not called{self._unexpected_answer()}"
        return Finding(problem=problem, diff=self._diff(_call_of(old), instead and _call_of(instead)))

    def _unexpected_answer(self) -> str:
        """Quote a new answer to a model's call. If a tool was removed, or a call is invalid, only that says so."""
        recorded = {read.call: read.text for call in self.then.model_calls for read in call.after}
        for read in chain.from_iterable(call.after for call in self.now.model_calls):
            if read.call and not self.player.replacements.matches(recorded.get(read.call), read.text, read.tool):
                return f"; the model now reads {as_one_line(read.text)!r}"
        return ""

    def _steps(self) -> Iterator[Finding]:
        """Compare the steps with their outcomes and undos, and then the endings. Parallel steps have no order."""
        then = self.then.steps
        now = self.now.steps

        def is_same(old: BundledStep, new: BundledStep) -> bool:
            return self._is_same_call(old, new) and (old.outcome, old.undo) == (new.outcome, new.undo)

        is_in_order = self.player.has_parallel_writes or all(map(is_same, then, now, strict=False))
        if any(_unmatched(then, now, is_same)) or not is_in_order:
            yield Finding(problem="the steps differ", diff=diff_of([*map(line_of, then)], [*map(line_of, now)]))
        yield from _different("the saga has another ending", _endings_of(self.then), _endings_of(self.now), eq)

    def _dialogue(self) -> Iterator[Finding]:
        then = self.then
        now = self.now
        matches = self.player.replacements.matches
        if now.error not in {then.error, CallNotRecorded.__name__}:
            yield Finding(problem="the graph's error differs", diff=diff_of(then.error.split(), now.error.split()))
        yield from _different("the nodes that ask a model differ", _nodes_of(then), _nodes_of(now), eq)
        yield from _different("the graph stops at other interrupts", then.questions, now.questions, matches)
        if then.reply is not None and not matches(then.reply, now.reply):
            yield Finding(problem="the reply differs", diff=self._diff(then.reply, now.reply), advice=_VOLATILE)

    def _state(self) -> Iterator[Finding]:
        if self.then.state_changes is None or self.now.state_changes is None:
            return
        results: JsonValue = [step.result for step in self.actual_steps]
        is_same = partial(self.player.replacements.is_same_change, new_ids=ids_in(self.now.state_changes, results))
        writes = ", ".join(_title_of(step) for step in self.now.steps if step.outcome is not CallOutcome.REFUSED)
        problem = f"the providers' state differs after {writes or 'this message'}"
        yield from _different(problem, self.then.state_changes, self.now.state_changes, is_same, _VOLATILE)

    def _is_same_call(self, old: _Call, new: _Call) -> bool:
        return old.tool == new.tool and self.player.replacements.is_same(old.args, new.args)

    def _is_same_result(self, old: _Call, new: _Call) -> bool:
        return self.player.replacements.is_same_result(_result_of(old), _result_of(new), old.tool, new.args)

    def _diff(self, recorded: JsonValue, current: JsonValue) -> tuple[str, ...]:
        return diff_of(lines_of(self.player.replacements.apply(recorded)), lines_of(current))


def changed_prompts(then: ReplayBundle, now: ReplayBundle) -> Iterator[str]:
    """Warn about nodes whose system prompt has changed, since the recorded responses can't show the effect."""
    recorded = {call.instructions for call in then.model_calls}
    for node in dict.fromkeys(call.node for call in now.model_calls if recorded.isdisjoint({"", call.instructions})):
        yield f"Not tested: the system prompt of the node {node!r} has changed. --record-again asks the real model."


def line_of(step: BundledStep) -> str:
    """A step with its outcome and its undo."""
    undo = "" if step.undo == "none" else f"; undo: {step.undo}"
    return f"{_title_of(step)}: {step.outcome}{undo}"


def _different[T](
    problem: str, then: Sequence[T], now: Sequence[T], is_same: Callable[[T, T], bool], advice: str = ""
) -> Iterator[Finding]:
    """Yield a finding unless two lists have the same items, in any order."""
    missing, unexpected = _unmatched(then, now, is_same)
    if missing or unexpected:
        yield Finding(problem=problem, diff=diff_of([*map(str, missing)], [*map(str, unexpected)]), advice=advice)


def _unmatched[T](then: Sequence[T], now: Sequence[T], is_same: Callable[[T, T], bool]) -> tuple[list[T], list[T]]:
    """Pair the items of two lists, and return what is left of each."""
    missing: list[T] = []
    unexpected = [*now]
    for old in then:
        if same := [new for new in unexpected if is_same(old, new)]:
            unexpected.remove(old if old in same else same[0])
        else:
            missing.append(old)
    return missing, unexpected


def _endings_of(message: BundledMessage) -> list[str]:
    # Only a served turn may have a saga without a step.
    return [f"{saga.state} ({saga.cause})" if saga.cause else saga.state for saga in message.sagas if saga.steps]


def _nodes_of(message: BundledMessage) -> list[str]:
    return [call.node for call in message.model_calls]


def _result_of(call: _Call) -> JsonValue:
    """What a call has returned or raised, without the encoded copy that keeps its Python types."""
    match call:
        case RecordedToolCall(error=RecordedError() as error):
            return {"raised": f"{error.type.rpartition('.')[2]}: {error.message}"}
        case RecordedToolCall(command=dict() as command):
            return {"command": command}
        case RecordedToolCall(message={"content": content}):
            # As JSON, the order of an object's fields does not matter.
            with suppress(ValueError):
                return {"result": json.loads(str(content))}
            return {"result": content}
        case _:
            return {name: value for name, value in (call.result or {}).items() if name != EXACT_VALUE}


def _call_of(call: _Call) -> JsonObject:
    return {call.tool: call.args}


def _title_of(call: _Call) -> str:
    return describe_call(call.tool, call.args if isinstance(call.args, dict) else {"input": call.args})
