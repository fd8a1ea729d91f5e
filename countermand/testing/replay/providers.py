"""Stubs what a replay's worker would run: undos, probes, lookups, and the calls that need a worker.

``ToolResultPlayer`` stubs only code that runs within the graph. Everything else that would reach a provider is an
activity, and is intercepted here. If the bundle says that the undo of step 1 was done, that undo's activity returns
success without running.

A call's activity usually passes it back to the graph through a dispatcher. The activity runs the code itself for a tool
declared over pydantic models and for a call in the outbox, so those calls are stubbed here too.
"""

from dataclasses import replace
from typing import cast, override

from pydantic import BaseModel
from temporalio import activity
from temporalio.worker import ActivityInboundInterceptor, ExecuteActivityInput

from countermand.agents.langgraph.transaction.run_recorder import for_recording
from countermand.application.client import Countermand
from countermand.saga.model.activity_inputs import (
    CONFLICT,
    REFUSED,
    STEP_ID,
    UNAVAILABLE,
    ProbeOutput,
    StepInput,
    StepOutput,
    UndoInput,
    UndoOutput,
)
from countermand.saga.model.conflicts import NOT_UNDOABLE
from countermand.saga.model.tool_options import Evidence
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import CallOutcome, ObjectSnapshot, ProbeAnswer, ProbeResult, StepContext
from countermand.testing.harness import ToolInterceptor, failure, input_of
from countermand.testing.recorded_responses import CallNotRecorded
from countermand.testing.replay.bundle import LOOKUP_INPUTS, BundledLookup
from countermand.testing.replay.player import ToolResultPlayer

_AS_RECORDED = "as in the recorded run"


async def _finds_nothing(_call: StepContext, _args: BaseModel) -> ProbeResult[BaseModel]:
    return ProbeResult(ProbeAnswer.NOT_LANDED)


class RecordedProviders(ToolInterceptor):
    """Returns the outputs in a bundle for the activities of the tools that are not real."""

    def __init__(self, player: ToolResultPlayer, sagas: Countermand, *, is_plain: bool) -> None:
        super().__init__()
        self._is_plain = is_plain
        self._player = player
        self._sagas = sagas

    @override
    async def around(self, given: ExecuteActivityInput, inner: ActivityInboundInterceptor) -> object:
        try:
            return await self._output(given, inner)
        except CallNotRecorded as error:
            # As a refusal, the failure is not retried, and leaves no step in doubt.
            raise failure(str(error), REFUSED) from None

    async def _output(self, given: ExecuteActivityInput, inner: ActivityInboundInterceptor) -> object:
        """Return an activity's recorded output, or run the activity if it is a real tool's or Countermand's own."""
        info = activity.info()
        step_id = STEP_ID.match(info.activity_id)
        if step_id is None:
            tool, _, kind = info.activity_type.rpartition(".")
            if kind in {"probe", *LOOKUP_INPUTS} and not self._player.real.includes(tool):
                return self._recorded_lookup(tool, kind, given)
        elif step_id["undo"]:
            undo: UndoInput = input_of(given, UndoInput)
            if not self._player.real.includes(undo.tool):
                return self._recorded_undo(undo)
        else:
            return await self._call(given, inner)
        return await super().around(given, inner)

    def _recorded_lookup(self, tool: str, kind: str, given: ExecuteActivityInput) -> object:
        """Stub one of a tool's read-only activities."""
        if kind == "probe":
            return self._recorded_probe(tool, input_of(given, StepInput))
        recorded = self._player.take_lookup(BundledLookup.of(tool, kind, input_of(given, LOOKUP_INPUTS[kind])))
        if kind == "undoable":
            # A question without an answer was repeated in the background, and the recorded undos show how that ended.
            if recorded.is_refusal:
                raise failure(recorded.error or _AS_RECORDED, CONFLICT, NOT_UNDOABLE.model_dump(mode="json"))
            return None
        if recorded.error is not None:
            raise failure(recorded.error, REFUSED if recorded.is_refusal else UNAVAILABLE)
        # Only the tool's own undo would use the object that ``read`` returns, and that undo is stubbed too.
        return {"price": recorded.price, "owns": recorded.is_owner, "read": ObjectSnapshot()}[kind]

    async def _call(self, given: ExecuteActivityInput, inner: ActivityInboundInterceptor) -> object:
        """Run or stub the activity of a step's call."""
        if self._is_plain:
            # A node has begun a ``transaction()`` of its own, whose calls the player does not see.
            raise CallNotRecorded("a run without Countermand makes no step")
        tool = activity.info().activity_type
        step: StepInput = input_of(given, StepInput)
        is_real = self._player.real.includes(tool)

        dispatcher = self._sagas.activities.dispatchers.get(step.call.request or "")
        if dispatcher and not dispatcher.detached:
            # The tool's code runs in the graph, where the player stubs it.
            if not is_real:
                dispatcher.tool = self._without_lookups(dispatcher.tool, step)
            return await super().around(given, inner)

        if not is_real:
            return self._recorded_call(tool, step)
        recorded = self._player.find_step(tool, step.args, step.call.step_no)
        output = cast("StepOutput", await super().around(given, inner))
        if recorded is not None:
            # Later calls may pass on an id of this result, with no model in between.
            self._player.replacements.learn(recorded.result, for_recording(output.result), tool)
        return output

    def _without_lookups(self, tool: ToolSpec, step: StepInput) -> ToolSpec:
        """Keep a call's activity from reading at the real provider. The recorded outcome says what it has found."""
        recorded = self._player.find_step(tool.name, step.args, step.call.step_no)
        if recorded is None or recorded.outcome is CallOutcome.DONE:
            return replace(tool, tracking=None, probe=None, evidence=Evidence.DECLARATION)
        return replace(tool, tracking=None, probe=tool.probe and _finds_nothing)

    def _recorded_call(self, tool: str, step: StepInput) -> StepOutput:
        recorded = self._player.step_of(tool, step.args, step.call.step_no)
        if recorded.outcome is CallOutcome.REFUSED:
            raise failure(recorded.message, REFUSED)
        if recorded.outcome is not CallOutcome.DONE:
            raise failure(recorded.message)
        return StepOutput(result=recorded.result)

    def _recorded_undo(self, undo: UndoInput) -> UndoOutput:
        """Reproduce an undo's recorded outcome.

        The recorded run may not have needed this undo, as when it committed and a fault is injected now. The undo then
        succeeds, unless it gets no result and the bundle can't say that it would find the effect.
        """
        recorded = self._player.step_of(undo.tool, undo.args, undo.call.step_no)
        tool = self._sagas.activities.tool_for(undo.call.saga_id, undo.tool)
        has_no_result = undo.result is None

        if has_no_result and tool:
            # Say the call's response was dropped by an injected fault. A real undo is refused without a result, unless
            # the tool's current declaration has another way to find the effect.
            can_find_effect = tool.undoes_without_result(undo.call) or tool.probe
            if not can_find_effect:
                raise failure("the call has no result, and neither a key nor a probe identifies its effect", REFUSED)

        # Only the provider could say whether an undo finds a call whose outcome is unknown.
        is_unknown = has_no_result and recorded.undo == "none" and recorded.outcome is not CallOutcome.DONE
        if recorded.undo == "failed" or is_unknown:
            raise failure(f"{_AS_RECORDED}: {recorded.message}")
        if recorded.undo == "unclear":
            return UndoOutput(effective=True, unclear_answer=_AS_RECORDED)
        return UndoOutput(effective=recorded.undo != "nothing to undo")

    def _recorded_probe(self, tool: str, step: StepInput) -> ProbeOutput:
        """Derive a probe's answer from the recorded outcome of its call."""
        recorded = self._player.step_of(tool, step.args, step.call.step_no)
        if recorded.outcome is CallOutcome.REFUSED:
            # With "not landed" alone, the saga would wait in case the request arrives late. A ``failure`` tells it that
            # the provider has rejected the call for good.
            return ProbeOutput(answer=ProbeAnswer.NOT_LANDED, failure=recorded.message or _AS_RECORDED)
        answer = ProbeAnswer.LANDED if recorded.outcome is CallOutcome.DONE else ProbeAnswer.UNKNOWN
        return ProbeOutput(answer=answer, result=recorded.result)
