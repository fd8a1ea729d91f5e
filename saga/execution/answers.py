"""Holds a call's answer against its lookup: its probe, or the ``read`` of a restorable tool.

"Booked as 7" and "Sorry, we are full" are both just texts. ``tools/classifier.py`` has applied the tool's declaration
to the answer, and the lookup has the last word::

    the declaration says    the lookup shows                                    the call is
    success                 (is not asked)                                      done
    refused                 the effect                                          unknown
    nothing                 the effect                                          done, even if it looks like an error
    nothing, or failed      no effect, exactly, and with ``lands_within=0``     refused
    nothing, or failed      anything else                                       unknown

``Evidence.BOTH`` lies between "success" and "nothing": its answer counts unless the lookup contradicts it.

An unknown call keeps its answer (``DoubtfulAnswer``). A probe by values can then prove only that it has worked, and not
that it has not: a shop that leaves out a sold-out item has placed an order with other values.

All this runs within the call's activity, and shares its rate slot, because the answer is not durable until that ends.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial

from pydantic import BaseModel

from countermand.saga.execution.activity_context import run_attempt
from countermand.saga.execution.results import (
    UnserializableResult,
    known_fields,
    log_for_saga,
    recordable_snapshot,
    result_payload,
)
from countermand.saga.execution.undo_verification import Seen, finds_effect
from countermand.saga.model.activity_inputs import StepOutput
from countermand.saga.model.backoff import Backoff
from countermand.saga.model.default_timeouts import FIRST_RETRY_PAUSE, PROBE_ATTEMPTS
from countermand.saga.model.errors import DoubtfulAnswer, FaultKind, ReturnedRefusal, ToolRefused, ToolUnavailable
from countermand.saga.model.exception_formatting import as_one_line, for_developer
from countermand.saga.model.serialization import load
from countermand.saga.model.tool_options import Evidence
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import (
    INTERACTIVE_RECOVERY_TIMEOUT,
    EffectKind,
    JsonObject,
    ObjectSnapshot,
    ProbeAnswer,
    StepContext,
)
from countermand.saga.pipeline.http_and_network_errors import classify
from countermand.saga.pipeline.pipeline import AttemptPipeline, AttemptRequest, ToolOperation

_LOOKUP_WITHIN = timedelta(seconds=10)
"""How long a call's answer may always wait for one lookup."""

_LAG_BACKOFF = Backoff(0.1, 2)


@dataclass(frozen=True)
class _Sighting:
    """What one lookup has shown: with a probe its ``record`` of the effect, and with a ``read`` the ``snapshot``."""

    answer: ProbeAnswer
    record: JsonObject | None = None
    snapshot: ObjectSnapshot | None = None


@dataclass(frozen=True)
class CallLookup:
    """The lookups that follow one attempt at a call.

    Attributes:
        deadline: Until when its activity has time for a slow lookup, by the event loop's clock.
    """

    tool: ToolSpec
    call: StepContext
    args: JsonObject
    pipeline: AttemptPipeline
    deadline: float

    def check_can_confirm(self) -> None:
        """Before the call, raise ``ToolRefused`` if its only evidence is a probe that can't tell it from others."""
        baseline = self.call.baseline
        if self.tool.evidence is Evidence.LOOKUP and baseline is not None and baseline.earlier is None:
            advice = "its probe has failed, or finds an equal effect: declare success=, or let it return Matches"
            raise ToolRefused(for_developer("not run, because nothing could confirm that it has worked", advice))

    async def confirm(self, result: JsonObject) -> StepOutput:
        """Decide about an answer in which the declaration has found no failure.

        Raises:
            ToolRefused: The call has changed nothing.
            DoubtfulAnswer: Nothing shows that it has worked.
        """
        tool = self.tool
        is_declared = tool.evidence is not Evidence.LOOKUP
        if tool.evidence is Evidence.DECLARATION or (is_declared and not tool.can_outwait_lag):
            return StepOutput(result=result, snapshot=await self.read_object())

        seen = await self._look_while_it_may_lag()
        if seen.answer is ProbeAnswer.UNKNOWN and is_declared:
            return StepOutput(result=result, snapshot=seen.snapshot)
        if seen.answer is ProbeAnswer.LANDED:
            return StepOutput(result=self._result_for_undo(result, seen.record), snapshot=seen.snapshot)

        answer = tool.answer_in(result)
        if seen.answer is ProbeAnswer.NOT_LANDED and self.tool.looks_up_refusals:
            raise self._refusal(answer)
        tool.overrule_answer(is_refusal=False)
        advice = "declare success=, or match it in refusals= or partly_done="
        raise DoubtfulAnswer(answer, f"and its lookup does not confirm that it has worked: {advice}")

    async def resolve(self, doubt: DoubtfulAnswer) -> StepOutput:
        """Decide about an answer that fails ``success``, or looks like an error.

        Raises:
            ToolRefused: The call has changed nothing.
            DoubtfulAnswer: The same doubt, for forward recovery.
        """
        tool = self.tool
        can_tell = tool.looks_up_refusals or (doubt.result is not None and tool.probe is not None)
        # An answer that quotes a timeout is left to forward recovery, because another attempt may succeed.
        if doubt.kind is not FaultKind.UNRECOGNIZED or not can_tell:
            raise doubt
        seen = await self._look_while_it_may_lag()
        has_changed_nothing = seen.snapshot is not None and seen.snapshot.changed_nothing
        if tool.looks_up_refusals and (seen.answer is ProbeAnswer.NOT_LANDED or has_changed_nothing):
            raise self._refusal(doubt.answer) from doubt
        if seen.answer is ProbeAnswer.LANDED and doubt.result is not None and not has_changed_nothing:
            with suppress(UnserializableResult):
                return StepOutput(result=seen.record or result_payload(tool, doubt.result), snapshot=seen.snapshot)
        raise doubt

    async def confirm_refusal(self, refusal: ReturnedRefusal) -> None:
        """Raise ``DoubtfulAnswer`` if the tool's probe contradicts a refusal that it has returned.

        A probe that keeps failing proves nothing, so the declaration is then believed, as it would be without a probe.
        """
        tool = self.tool
        if tool.probe is None or tool.effect is EffectKind.READ:
            return
        within = min(INTERACTIVE_RECOVERY_TIMEOUT, tool.timeout / 2)
        request = AttemptRequest(tool, ToolOperation.PROBE, within, self.call, has_rate_slot=True)
        try:
            async with self.pipeline.attempt(request):
                seen = await _until_answered(partial(finds_effect, tool, self.call, load(tool.args, self.args)))
        except ToolUnavailable:
            log_for_saga(f"the probe of {tool.name} keeps failing, so its refusal is believed: fix probe=")
            return
        if seen is Seen.PRESENT:
            raise DoubtfulAnswer(str(refusal), "but its probe finds the effect", FaultKind.UNANSWERED) from refusal

    async def read_object(self) -> ObjectSnapshot | None:
        """Read the object of a successful call, so that its undo can recognize a later change by another party."""
        return (await self._look(self._first_look)).snapshot if self.tool.tracking else None

    @property
    def _first_look(self) -> StepContext:
        """The context of a lookup right after the effect. A later one has a higher ``attempt``."""
        # A provider may have replayed its response to a resent key. The lookup is then as late as one that is retried.
        return self.call if self.tool.idempotent else self.call.model_copy(update={"attempt": 1})

    def _refusal(self, answer: str) -> ToolRefused:
        self.tool.overrule_answer(is_refusal=True)
        return ToolRefused(answer or "nothing has changed")

    def _result_for_undo(self, answer: JsonObject, record: JsonObject | None) -> JsonObject:
        """The answer if it describes the effect that the probe has found, and else the probe's record.

        The tool may have caught a timeout. Its undo must not take the 30 of "Gave up after 30" for an id.
        """
        if record is None:
            return answer
        fields = known_fields(record)
        answered = known_fields(answer)
        shared = [value for name, value in fields.items() if answered.get(name) == value]
        # An error may echo the arguments too. Only the provider's answer has its other values, such as the id.
        if len(shared) == len(fields) or any(value not in self.args.values() for value in shared):
            return answer
        self.tool.overrule_answer(is_refusal=False)
        return record

    async def _look_while_it_may_lag(self) -> _Sighting:
        first = await self._look(self._first_look)
        seen = first
        lag = self.tool.visible_within if self.tool.can_outwait_lag else timedelta()
        for pause in _LAG_BACKOFF.seconds(total=lag.total_seconds()):
            if seen.answer not in {ProbeAnswer.NOT_LANDED, ProbeAnswer.INCOMPLETE}:
                break
            try:
                await asyncio.sleep(pause)
            except asyncio.CancelledError:
                return _Sighting(ProbeAnswer.UNKNOWN)
            seen = await self._look(self.call.model_copy(update={"attempt": self.call.attempt + 1}))
        # If ``read`` has lagged, the value from before the call may be outdated too. Its undo has to know that.
        has_lagged = first.snapshot is not None and first.snapshot.showed_no_change
        return replace(seen, snapshot=first.snapshot) if has_lagged else seen

    async def _look(self, call: StepContext) -> _Sighting:
        """Look once, with retries after transient faults. No failure, not even a cancel, may lose the call's answer."""
        tool = self.tool
        time_left = timedelta(seconds=self.deadline - asyncio.get_running_loop().time())
        operation = ToolOperation.READ if tool.tracking else ToolOperation.PROBE
        request = AttemptRequest(tool, operation, max(time_left, _LOOKUP_WITHIN), call, has_rate_slot=True)
        try:
            async with run_attempt(self.pipeline, request):
                return await _with_retries(partial(_sighting_of, tool, load(tool.args, self.args)), call)
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - logged
            log_for_saga(f"{tool.name} can't be looked up after its call: {as_one_line(error)}; check {operation}=")
            return _Sighting(ProbeAnswer.UNKNOWN)


def lookup_deadline(tool: ToolSpec) -> float:
    """When a lookup that starts now has to end, by the event loop's clock."""
    return asyncio.get_running_loop().time() + tool.lookup_timeout.total_seconds()


async def _sighting_of(tool: ToolSpec, args: BaseModel, call: StepContext) -> _Sighting:
    if tool.tracking is not None:
        snapshot = await tool.tracking.after(call, args)
        if snapshot is None:
            return _Sighting(ProbeAnswer.UNKNOWN)
        return _Sighting(await tool.tracking.outcome(call, args, snapshot), snapshot=recordable_snapshot(snapshot))
    if tool.probe is None:
        return _Sighting(ProbeAnswer.UNKNOWN)

    probed = await tool.probe(call, args)
    with suppress(UnserializableResult):
        return _Sighting(probed.answer, probed.result and result_payload(tool, probed.result))
    return _Sighting(probed.answer)


async def _with_retries(look: Callable[[StepContext], Awaitable[_Sighting]], call: StepContext) -> _Sighting:
    """Repeat a lookup after a transient fault. Without its answer, a person may have to decide."""

    async def attempt(number: int) -> _Sighting:
        return await look(call.model_copy(update={"attempt": max(number, call.attempt)}))

    for number in range(1, PROBE_ATTEMPTS + 1):
        try:
            return await attempt(number)
        except Exception as error:
            if not classify(error).is_transient:
                raise
            await asyncio.sleep(FIRST_RETRY_PAUSE.total_seconds())
    return await attempt(PROBE_ATTEMPTS + 1)


async def _until_answered(probe: Callable[[], Awaitable[Seen]]) -> Seen:
    pauses = Backoff(0.2, 5).seconds()
    while True:
        with suppress(Exception):
            return await probe()
        await asyncio.sleep(next(pauses))
