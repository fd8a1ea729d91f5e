"""A tool's code as Temporal activities, which run in the worker. ``activity_scheduling`` schedules them.

Each function that a tool declares becomes an activity. A tool ``book`` may have these::

    book            makes the call
    (its undo)      undoes the call; one undo may serve several tools
    book.undoable   asks whether the call may still be undone
    book.probe      asks the provider whether the call took effect
    book.read       reads the object that the call is about to update
    book.preview    says what a revocation's undo would find
    book.price      says what the call would cost
    book.locks      names the call's locks
    book.owns       asks the application whether the user owns the call's ids

``undo_activities`` has those that concern the undo, and ``answers`` the lookups that follow a call.

A refusal must be certain: the tool or its lookup says so, or the call was never sent. After any other exception, and
after a timeout, the call may have taken effect.
"""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial

from pydantic import BaseModel
from temporalio import activity
from temporalio.exceptions import ApplicationError

from countermand.saga.execution.activity_context import (
    Activity,
    heartbeats,
    marked_as_expected,
    run_attempt,
    this_attempt,
    tool_errors,
    within_activity,
)
from countermand.saga.execution.answers import CallLookup, lookup_deadline
from countermand.saga.execution.reset_guards import is_reset_run
from countermand.saga.execution.resets import NOT_RUN_AFTER_RESET
from countermand.saga.execution.results import (
    UnserializableResult,
    failure_of,
    recordable_snapshot,
    recorded_args,
    result_for_undo,
    result_payload,
)
from countermand.saga.execution.undo_activities import (
    group_preview_activity,
    preview_activity,
    undo_activity,
    undoable_activity,
)
from countermand.saga.execution.undo_verification import (
    Seen,
    finds_effect,
)
from countermand.saga.execution.unnamed import check_same_folder
from countermand.saga.history.payloads import StepPayloads, load_payloads
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.activity_inputs import (
    INNER_VERDICTS,
    CallFailure,
    ProbeOutput,
    StepInput,
    StepOutput,
    group_preview_name,
    locks_name,
    owns_name,
    preview_name,
    price_name,
    probe_name,
    read_name,
    undo_activity_name,
    undoable_name,
)
from countermand.saga.model.errors import (
    DoubtfulAnswer,
    NotStarted,
    PartlyDone,
    PresumedRefusal,
    ReturnedRefusal,
    ToolRefused,
)
from countermand.saga.model.masking import masked_refusal
from countermand.saga.model.pending import StillPending
from countermand.saga.model.policy import Money
from countermand.saga.model.serialization import (
    load,
    well_formed,
)
from countermand.saga.model.sizes import SEARCHED_CHARACTERS, truncated
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import (
    CallOutcome,
    EffectKind,
    JsonObject,
    ObjectSnapshot,
    ProbeAnswer,
    ProbeResult,
    StepContext,
)
from countermand.saga.pipeline.inner_calls import OuterCall
from countermand.saga.pipeline.pipeline import AttemptPipeline, AttemptRequest, ToolOperation

_RATE_TOLERANCE = timedelta(milliseconds=20)
"""A call whose rate slot is this near is made at once: a timer and another activity would take longer."""


def activities_of(tools: Iterable[ToolSpec], pipeline: AttemptPipeline | None = None) -> dict[str, Activity]:
    """The activities that a worker must serve to run these tools, by name.

    Args:
        tools: The tools to serve.
        pipeline: Shared by all activities of a process. By default, they get one without rate limits.
    """
    pipeline = pipeline or AttemptPipeline()
    made: dict[str, Activity] = {}
    for tool in tools:
        made[tool.name] = _forward(tool, pipeline)
        if tool.undo:
            made[undo_activity_name(tool)] = undo_activity(tool, tool.undo, pipeline)
            preview = made[preview_name(tool.name)] = preview_activity(tool, pipeline)
            made[group_preview_name(tool.name)] = group_preview_activity(tool, preview)
        if tool.undoable:
            made[undoable_name(tool)] = undoable_activity(tool, pipeline)
        # A read may be pending too, and is then polled by ``_read_again``.
        if tool.probe or tool.effect is EffectKind.READ:
            made[probe_name(tool)] = _probe(tool, pipeline)
        if tool.tracking:
            made[read_name(tool)] = _read(tool, tool.tracking.before, pipeline)
        if tool.price:
            made[price_name(tool)] = _price(tool, tool.price, pipeline)
        if tool.owns:
            made[owns_name(tool)] = _owns(tool, tool.owns, pipeline)
        if tool.compute_locks:
            made[locks_name(tool)] = _locks(tool, tool.compute_locks, pipeline)
    return made


def _forward(tool: ToolSpec, pipeline: AttemptPipeline) -> Activity:
    """The activity that makes a tool's call."""

    @activity.defn(name=tool.name)
    async def forward(step: StepInput) -> StepOutput:
        return await run_step(step, tool, pipeline)

    return forward


async def run_step(step: StepInput, tool: ToolSpec, pipeline: AttemptPipeline) -> StepOutput:
    """Make a tool's call within the running activity, and add the verdicts on its inner calls to its outcome."""
    outer = OuterCall(this_attempt(step.call, step.snapshot), tool, step.inner_rules)
    try:
        output = await _make_call(step, outer, pipeline)
    except ApplicationError as error:
        if not outer.verdicts:
            raise
        raise marked_as_expected(error, {INNER_VERDICTS: [each.model_dump() for each in outer.verdicts]}) from None
    return output.model_copy(update={"inner_verdicts": tuple(outer.verdicts)})


async def _make_call(step: StepInput, outer: OuterCall, pipeline: AttemptPipeline) -> StepOutput:
    """Make a call, with the probe and the read that share its activity."""
    tool = outer.tool
    call = outer.call
    lookup = CallLookup(tool, call, step.args, pipeline, lookup_deadline(tool))
    if not step.has_rate_slot:
        # The saga waits for the slot, not the activity. If this worker died during a wait here, nobody could tell
        # whether the call had been made.
        delay = await pipeline.reserve_rate_slot(tool)
        if delay > _RATE_TOLERANCE:
            message = f"not run: it was waiting for the rate limit of {tool.provider}"
            failure = CallFailure(message=message, outcome=CallOutcome.REFUSED, rate_slot_in=delay)
            return StepOutput(result=None, failure=failure)

    async with tool_errors(), heartbeats():
        if await is_reset_run(call):
            raise ToolRefused(NOT_RUN_AFTER_RESET)
        if call.for_undo:
            # Another account would take the key for a new one.
            await check_same_folder(call)
        lookup.check_can_confirm()
        args = load(tool.args, step.args)
        try:
            output = await _attempt_call(outer, args, pipeline, is_repeat=step.repeated)
        except ReturnedRefusal as refusal:
            # After an unanswered attempt, the saga itself probes a call that is refused.
            if not step.repeated:
                await lookup.confirm_refusal(refusal)
            raise
        except DoubtfulAnswer as doubt:
            return await lookup.resolve(doubt)
        if output.result is None or output.failure is not None:
            return output
        return await lookup.confirm(output.result)


async def _attempt_call(outer: OuterCall, args: BaseModel, pipeline: AttemptPipeline, *, is_repeat: bool) -> StepOutput:
    """Make one attempt at a call. An error that says how the attempt ended is returned as output."""
    tool = outer.tool
    call = outer.call
    # A read has no effect, and a fenced provider rejects a request that arrives after its undo.
    may_land_late = not tool.fenced and tool.effect is not EffectKind.READ
    request = AttemptRequest(tool, ToolOperation.CALL, tool.timeout, call, has_rate_slot=True)
    if not is_repeat or call.for_undo:
        # A repeat gets no extra time to start. If it has to wait, that may be for an earlier attempt which hangs at the
        # provider, and the provider's time counts against the timeout. In a rollback, the caller's loop may be stopped.
        request = replace(request, start_allowance=activity.info().heartbeat_timeout or timedelta())

    try:
        async with pipeline.attempt(within_activity(request)):
            if may_land_late:
                result = await pipeline.attempts.follow(tool, call, _call_tool(outer, args))
            else:
                result = await _call_tool(outer, args)
    except StillPending as accepted:
        return StepOutput(result=None, pending=accepted.pending)
    except NotStarted as error:
        # This process was too busy to start the code. The saga tries again, as if the provider were busy.
        failure = CallFailure(message=str(error), outcome=CallOutcome.REFUSED, busy=True)
        return StepOutput(result=None, failure=failure)
    except (PartlyDone, PresumedRefusal, UnserializableResult) as error:
        if is_repeat and isinstance(error, PresumedRefusal) and not error.busy:
            # The saga treats any refusal alike while an earlier attempt may take effect.
            raise
        return StepOutput(result=result_for_undo(tool, error), failure=failure_of(tool, error))
    return StepOutput(result=result)


async def _call_tool(outer: OuterCall, args: BaseModel) -> JsonObject:
    with outer.running():
        result = await outer.tool.forward(outer.call, args)
    return result_payload(outer.tool, result)


def _read(
    tool: ToolSpec, before: Callable[[StepContext, BaseModel], Awaitable[ObjectSnapshot]], pipeline: AttemptPipeline
) -> Activity:
    """The activity that reads the object which a call is about to update, so that an undo can restore it."""

    @activity.defn(name=read_name(tool))
    async def read(step: StepInput) -> ObjectSnapshot:
        async with run_attempt(pipeline, AttemptRequest(tool, ToolOperation.READ, tool.lookup_timeout, step.call)):
            snapshot = await before(this_attempt(step.call), load(tool.args, step.args))
            return recordable_snapshot(snapshot)

    return read


def _probe(tool: ToolSpec, pipeline: AttemptPipeline) -> Activity:
    """The activity that asks whether a call took effect, and polls a call that is pending."""

    @activity.defn(name=probe_name(tool))
    async def probe(step: StepInput) -> ProbeOutput:
        # Read these first: an attempt that ends while the probe runs may land just after the probe's read.
        may_still_land = pipeline.attempts.may_still_land(step.call)
        attempt_runs = pipeline.attempts.is_running(step.call)
        deadline = lookup_deadline(tool)
        async with run_attempt(pipeline, AttemptRequest(tool, ToolOperation.PROBE, tool.lookup_timeout, step.call)):
            await check_same_folder(step.call)
            stored = StepPayloads(step.args, None, step.snapshot)
            if step.left_out is not None:
                stored = await load_payloads(activity.client(), step.call, tool.name, step.left_out)
            ask = tool.probe or partial(_read_again, tool)
            call = this_attempt(step.call, stored.snapshot)
            try:
                probed = await ask(call, recorded_args(tool, stored.args))
            except StillPending as accepted:
                return ProbeOutput(answer=ProbeAnswer.UNKNOWN, pending=accepted.pending)

        # Say the call's thread still runs in this worker. "Not landed" would then be true only for the moment.
        if may_still_land and probed.answer in {ProbeAnswer.NOT_LANDED, ProbeAnswer.INCOMPLETE}:
            return ProbeOutput(answer=ProbeAnswer.UNKNOWN, too_early=True, attempt_runs=attempt_runs)

        is_baseline = tool.probes_by_values and call.baseline is None
        if is_baseline:
            # These records are of other calls, perhaps of other users, so they stay out of this saga's history.
            return ProbeOutput(
                answer=ProbeAnswer.UNKNOWN if probed.failure else probed.answer, matches=tuple(probed.matches)
            )

        snapshot = None
        result = None
        # An object's value does not show who set it, so it replaces a call's result only after a lost response.
        if probed.result is not None and (step.recovering or not tool.is_restorable):
            # If the result can't be kept, the answer still counts: the call landed, and is undone without its result.
            with suppress(UnserializableResult):
                result = result_payload(tool, probed.result)
        if step.recovering and result is not None:
            snapshot = await CallLookup(tool, call, stored.args, pipeline, deadline).read_object()
        if probed.answer is ProbeAnswer.NOT_LANDED and snapshot is not None and snapshot.changed_nothing:
            answer = ProbeAnswer.LANDED if step.accepts_unchanged else ProbeAnswer.NOT_LANDED
            return ProbeOutput(answer=answer, result=result, snapshot=snapshot, is_unchanged=True)
        failure = truncated(masked_refusal(well_formed(probed.failure[:SEARCHED_CHARACTERS])))
        return ProbeOutput(
            answer=probed.answer,
            result=result,
            snapshot=snapshot,
            failure=failure,
            matches=tuple(probed.matches),
            duplicates=_duplicates_in(probed, tool) if call.resends else (),
        )

    return probe


def _duplicates_in(probed: ProbeResult[BaseModel], tool: ToolSpec) -> tuple[JsonObject, ...]:
    match list(probed.matches.values()):
        case [first, second, *_]:
            return result_payload(tool, first), result_payload(tool, second)
        case _:
            return ()


async def _read_again(tool: ToolSpec, call: StepContext, args: BaseModel) -> ProbeResult[BaseModel]:
    """The probe of a read that declares none. A read has no effect, so a pending read is polled by repeating it."""
    try:
        return ProbeResult(ProbeAnswer.LANDED, await tool.forward(call, args))
    except ToolRefused as refusal:
        return ProbeResult(ProbeAnswer.NOT_LANDED, failure=str(refusal) or "it was refused")


async def is_effect_gone(tool: ToolSpec, step: RecordedStep, pipeline: AttemptPipeline) -> bool:
    """Whether a tool's probe misses a finished call's effect. Raises if the probe fails."""
    snapshot = step.snapshot
    changed_nothing = snapshot is not None and snapshot.changed_nothing
    if step.result is None or tool.probe is None or changed_nothing:
        return False
    async with run_attempt(pipeline, AttemptRequest(tool, ToolOperation.PROBE, tool.lookup_timeout)):
        await check_same_folder(step.call)
        call = step.call.model_copy(update={"snapshot": snapshot})
        return await finds_effect(tool, call, recorded_args(tool, step.args), only_own=True) is Seen.ABSENT


def _price(
    tool: ToolSpec, price_of: Callable[[StepContext, BaseModel], Awaitable[Money]], pipeline: AttemptPipeline
) -> Activity:
    """The activity that says what a call would cost, for the policy's limits and approvals."""

    @activity.defn(name=price_name(tool))
    async def price(step: StepInput) -> Money:
        async with run_attempt(pipeline, AttemptRequest(tool, ToolOperation.PRICE, tool.lookup_timeout)):
            return await price_of(step.call, load(tool.args, step.args))

    return price


def _locks(
    tool: ToolSpec, compute: Callable[[StepContext, BaseModel], Awaitable[list[str]]], pipeline: AttemptPipeline
) -> Activity:
    """The activity that names a call's locks, since a user's function must not run in a workflow."""

    @activity.defn(name=locks_name(tool))
    async def locks(step: StepInput) -> list[str]:
        # The function calls no provider, and so needs no slot at one.
        request = AttemptRequest(tool, ToolOperation.LOCKS, tool.lookup_timeout, has_rate_slot=True)
        async with run_attempt(pipeline, request):
            return await compute(step.call, load(tool.args, step.args))

    return locks


def _owns(
    tool: ToolSpec, is_owner: Callable[[StepContext, BaseModel], Awaitable[bool]], pipeline: AttemptPipeline
) -> Activity:
    """The activity that says whether a call's principal owns what the call names."""

    @activity.defn(name=owns_name(tool))
    async def owns(step: StepInput) -> bool:
        async with run_attempt(pipeline, AttemptRequest(tool, ToolOperation.OWNS, tool.lookup_timeout)):
            return await is_owner(step.call, load(tool.args, step.args))

    return owns
