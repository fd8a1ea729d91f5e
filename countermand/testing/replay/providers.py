"""Answers for what a replay's worker would run: undos, probes, prices, owners, and the calls of typed tools."""

from dataclasses import replace
from typing import cast

from temporalio import activity
from temporalio.worker import ActivityInboundInterceptor, ExecuteActivityInput
from typing_extensions import override

from countermand.agents.calls.recorder import for_recording
from countermand.application.client import Countermand
from countermand.saga.model.activity_inputs import (
    REFUSED,
    STEP_ID,
    PriceInput,
    ProbeOutput,
    StepInput,
    StepOutput,
    UndoInput,
    UndoOutput,
)
from countermand.saga.model.types import Outcome, ProbeAnswer, Snapshot
from countermand.testing.playing import NotRecorded, ToolInterceptor, failure, input_of
from countermand.testing.replay.player import Player

_AS_RECORDED = "as in the recorded run"


class RecordedProviders(ToolInterceptor):
    """Returns the outputs in a bundle for the activities of the tools that are not real."""

    def __init__(self, player: Player, sagas: Countermand) -> None:
        super().__init__()
        self._player = player
        self._sagas = sagas

    @override
    async def around(self, given: ExecuteActivityInput, inner: ActivityInboundInterceptor) -> object:
        try:
            return await self._output(given, inner)
        except NotRecorded as error:
            raise failure(str(error), REFUSED) from None

    async def _output(self, given: ExecuteActivityInput, inner: ActivityInboundInterceptor) -> object:
        info = activity.info()
        step = STEP_ID.match(info.activity_id)
        tool, _, kind = info.activity_type.rpartition(".")
        if step and not step["undo"]:
            return await self._call(given, inner)
        if step:
            undo: UndoInput = input_of(given, UndoInput)
            if not self._player.real.includes(undo.tool):
                return self._recorded_undo(undo)
        elif kind in {"probe", "read", "price", "owns"} and not self._player.real.includes(tool):
            return self._recorded_look_up(tool, kind, given)
        return await super().around(given, inner)

    def _recorded_look_up(self, tool: str, kind: str, given: ExecuteActivityInput) -> object:
        if kind == "probe":
            return self._recorded_probe(tool, input_of(given, StepInput))
        if kind == "price":
            return self._player.step_of(tool, input_of(given, PriceInput).args).price
        return Snapshot() if kind == "read" else ""

    async def _call(self, given: ExecuteActivityInput, inner: ActivityInboundInterceptor) -> object:
        tool = activity.info().activity_type
        step: StepInput = input_of(given, StepInput)
        handoff = self._sagas.activities.handoffs.get(step.call.request or "")
        if handoff and handoff.tool.name == tool and not handoff.detached:
            # The tool's code runs in the graph, where the player answers for it.
            if not self._player.real.includes(tool):
                handoff.tool = replace(handoff.tool, tracking=None)
            return await super().around(given, inner)
        if not self._player.real.includes(tool):
            return self._recorded_call(tool, step)
        then = self._player.find_step(tool, step.args, step.call.step_no)
        output = cast("StepOutput", await super().around(given, inner))
        if then is not None:
            # Later calls may pass on an id of this result, with no model in between.
            self._player.replacements.learn(then.result, for_recording(output.result), tool)
        return output

    def _recorded_call(self, tool: str, step: StepInput) -> StepOutput:
        then = self._player.step_of(tool, step.args, step.call.step_no)
        if then.outcome is Outcome.REFUSED:
            raise failure(then.message, REFUSED)
        if then.outcome is not Outcome.DONE:
            raise failure(then.message)
        return StepOutput(result=then.result, attempt=1)

    def _recorded_undo(self, undo: UndoInput) -> UndoOutput:
        then = self._player.step_of(undo.tool, undo.args, undo.call.step_no)
        tool = self._sagas.activities.tool_for(undo.call.saga_id, undo.tool)
        if undo.result is None and tool and not (tool.undoes_without_result(undo.call) or tool.probe):
            raise failure("the call has no result, and neither a key nor a probe identifies its effect", REFUSED)
        # Only the provider could say whether an undo finds a call of which nobody knows the outcome.
        is_unknown = then.undo == "none" and undo.result is None and then.outcome is not Outcome.DONE
        if then.undo == "failed" or is_unknown:
            raise failure(f"{_AS_RECORDED}: {then.message}")
        return UndoOutput(effective=then.undo != "nothing to undo")

    def _recorded_probe(self, tool: str, step: StepInput) -> ProbeOutput:
        then = self._player.step_of(tool, step.args, step.call.step_no)
        if then.outcome is Outcome.REFUSED:
            # A failure is final, so the saga does not watch for a call that is known never to have landed.
            return ProbeOutput(answer=ProbeAnswer.NOT_LANDED, failure=then.message or _AS_RECORDED)
        answer = ProbeAnswer.LANDED if then.outcome is Outcome.DONE else ProbeAnswer.UNKNOWN
        return ProbeOutput(answer=answer, result=then.result)
