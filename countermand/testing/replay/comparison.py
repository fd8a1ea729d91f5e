"""Compares the steps, the real tools' results and the ending of a replayed run with those in its bundle."""

import json
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain, islice

from pydantic import JsonValue

from countermand.agents.langgraph.transaction.run_recorder import RecordedToolCall
from countermand.saga.model.reports import SagaState
from countermand.saga.model.serialization import EXACT_VALUE
from countermand.saga.model.types import CallOutcome, JsonObject
from countermand.testing.replay.bundle import BundledStep, ReplayBundle
from countermand.testing.replay.player import ToolResultPlayer, diff_of

RECORD_AGAIN = "If this is intended, record it again. 'pytest --record-again' does so with the real model and tools."


@dataclass(frozen=True)
class ReplayComparison:
    """A recorded run, ``then``, and its replay, ``now``.

    Attributes:
        wanted: The state that the saga must reach, if not the recorded one.
    """

    then: ReplayBundle
    now: ReplayBundle
    player: ToolResultPlayer
    wanted: SagaState | None

    def first_difference(self) -> str:
        """Describe how the replay differs from the recorded run; an empty string if it does not."""
        if wrong := self._wrong_ending():
            return wrong
        if calls := next(self._different_calls(), None):
            return f"{calls}\nNow {self._ending()}. {RECORD_AGAIN}"
        if result := next(self._different_results(), None):
            return f"{result}\nIf that value changes from run to run, match it with volatile=. {RECORD_AGAIN}"
        if self.wanted:
            # The saga has reached the wanted state, so the recorded ending does not matter.
            return ""
        if self.now.state == self.then.state and self.now.cause == self.then.cause:
            return ""
        cause = f" ({self.then.cause})" if self.then.cause else ""
        return f"{self._ending()}, and was recorded as {self.then.state}{cause}. {RECORD_AGAIN}"

    def difference_up_to(self, step_no: int) -> str:
        """As ``first_difference``, for a run that is meant to differ after the call of this step."""
        # Which of several parallel calls were made before that step is a matter of chance.
        if not self.player.has_parallel_writes:
            for number, (old, new) in enumerate(islice(self._paired_steps(), step_no), start=1):
                if not (old and new and self._is_same_call(old, new)):
                    return f"step {number} differs:\n{diff_of(_call_of(old), _call_of(new))}\n{RECORD_AGAIN}"
        return self._wrong_ending()

    def _wrong_ending(self) -> str:
        """Say so if the saga has not reached the ``wanted`` state; otherwise an empty string."""
        if self.wanted in {None, self.now.state}:
            return ""
        return f"it should end as {self.wanted}, but {self._ending()}"

    def _ending(self) -> str:
        """Describe how the replayed saga has ended, with a hint if an undo has failed."""
        ending = f"the saga ends as {self.now.state}"
        if self.now.cause:
            ending += f" ({self.now.cause}: {self.now.message})"
        # Only the undo of a successful call gets the hint. That of an unanswered call may fail with correct code, as
        # when the bundle can't say whether the undo would have found the effect.
        failed = [step for step in self.now.steps if step.undo == "failed" and step.outcome is CallOutcome.DONE]
        if not failed:
            return ending
        step = failed[-1]
        if self.player.real.includes(step.tool):
            hint = step.message
        else:
            # This undo is stubbed from the bundle, so it fails as recorded even after its code is repaired.
            hint = f'to test its repair, pass real=["{step.tool}"]'
        return f"{ending}; the undo of {step.tool} has failed: {hint}"

    def _different_calls(self) -> Iterator[str]:
        """Describe each step that differs, and then each recorded call of any tool that the replay has not made."""
        replacements = self.player.replacements
        for number, (old, new) in enumerate(self._paired_steps(), start=1):
            recorded = self._compared_part(old)
            current = self._compared_part(new)
            if not replacements.is_same(recorded, current):
                yield f"step {number} differs:\n{diff_of(replacements.apply(recorded), current)}"

        for call in self.then.runs.tool_calls:
            is_made = any(self._is_same_call(call, new) for new in self.now.runs.tool_calls)
            # Say the tool ``plan_trip`` called ``search`` in the recorded run. If ``plan_trip`` is now stubbed, its
            # code does not run, so the call of ``search`` is rightly missing.
            outer_tools_ran = all(self.player.real.includes_undeclared(outer) for outer in call.inside)
            if outer_tools_ran and not is_made:
                yield f"a call is no longer made:\n{diff_of(_call_of(call), None)}"

    def _different_results(self) -> Iterator[str]:
        """Describe each result of a real tool that differs from the recorded one in more than ids and times."""
        if self.wanted not in {None, self.then.state}:
            # A run that is meant to end differently needs other results for that.
            return
        replacements = self.player.replacements
        for old, new in chain(self._paired_steps(), self._paired_tool_calls()):
            if old is None or new is None or not self.player.real.includes(old.tool):
                continue
            recorded = _result_of(old)
            current = _result_of(new)
            if not replacements.is_same_result(recorded, current, (old.args, new.args)):
                yield f"the result of {old.tool} differs:\n{diff_of(replacements.apply(recorded), current)}"

    def _paired_tool_calls(self) -> Iterator[tuple[RecordedToolCall, RecordedToolCall]]:
        """Pair the recorded calls that are not steps, such as reads, with the equal calls of the replay, in order."""
        of_steps = {step.tool for step in self.then.steps}
        unpaired = list(self.now.runs.tool_calls)
        for old in self.then.runs.tool_calls:
            new = next((call for call in unpaired if self._is_same_call(old, call)), None)
            if new is not None and old.tool not in of_steps:
                unpaired.remove(new)
                yield old, new

    def changed_prompts(self) -> list[str]:
        """Warn about nodes whose system prompt changed, since the recorded responses can't show the effect."""
        recorded = {call.instructions for call in self.then.runs.model_calls}
        if "" in recorded:
            # The bundle is older than this field.
            return []
        nodes = dict.fromkeys(call.node for call in self.now.runs.model_calls if call.instructions not in recorded)
        return [
            f"The system prompt of the node {node!r} has changed since the recording, so its model may now answer "
            "differently. 'pytest --record-again' records it again."
            for node in nodes
        ]

    def _compared_part(self, step: BundledStep | None) -> JsonObject | None:
        if step is None:
            return None
        # A saga that is meant to end differently has other outcomes and undos.
        ends_as_recorded = self.wanted in {None, self.then.state}
        fields = {"tool", "args", "outcome", "undo"} if ends_as_recorded else {"tool", "args"}
        return step.model_dump(mode="json", include=fields)

    def _paired_steps(self) -> Iterator[tuple[BundledStep | None, BundledStep | None]]:
        """Pair recorded steps with new ones: in order, or by tool and arguments if the run has parallel calls."""
        unpaired = list(self.now.steps)
        in_any_order = self.player.has_parallel_writes
        for old in self.then.steps:
            if not unpaired:
                yield old, None
                continue
            matching_indexes = [index for index, new in enumerate(unpaired) if self._is_same_call(old, new)]
            index = matching_indexes[0] if matching_indexes and in_any_order else 0
            new = unpaired.pop(index)
            if index in matching_indexes:
                # The arguments of later steps may have an id from this result.
                self.player.replacements.learn(old.result, new.result, old.tool)
            yield old, new
        for new in unpaired:
            yield None, new

    def _is_same_call(self, old: BundledStep | RecordedToolCall, new: BundledStep | RecordedToolCall) -> bool:
        return old.tool == new.tool and self.player.replacements.is_same(old.args, new.args)


def _result_of(call: BundledStep | RecordedToolCall) -> JsonValue:
    """What a call has returned, without the encoded copy that keeps its Python types."""
    if isinstance(call, RecordedToolCall) and call.message is not None:
        content = call.message.get("content")
        # As JSON, the order of an object's fields does not matter.
        with suppress(ValueError):
            return {"result": json.loads(str(content))}
        return {"result": content}
    return {name: value for name, value in (call.result or {}).items() if name != EXACT_VALUE}


def _call_of(call: BundledStep | RecordedToolCall | None) -> JsonObject | None:
    return None if call is None else {"tool": call.tool, "args": call.args}
