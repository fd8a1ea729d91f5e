"""A tool's code as Temporal activities, which run in the worker. ``activity_scheduling`` schedules them.

Each function that a tool declares becomes an activity. A tool ``book`` may have these::

    book            makes the call
    (its undo)      undoes the call; one undo may serve several tools
    book.undoable   asks whether the call may still be undone
    book.probe      asks the provider whether the call took effect
    book.read       reads the object that the call is about to update
    book.preview    says what a revocation's undo would find
    book.price      says what the call would cost
    book.owns       asks the application whether the user owns the call's ids

A refusal must be certain: the tool raised ``ToolRefused``, or the call was never sent. After any other exception, and
after a timeout, the call may have taken effect.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from concurrent.futures import BrokenExecutor
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from typing import Any

from pydantic import BaseModel, ValidationError
from temporalio import activity
from temporalio.exceptions import ApplicationError, ApplicationErrorCategory

from countermand.saga.execution.results import (
    UnserializableResult,
    failure_of,
    log_for_saga,
    recordable_snapshot,
    recorded_args,
    recorded_result,
    result_for_undo,
    result_payload,
)
from countermand.saga.execution.undo_verification import (
    check_environment,
    finds_effect,
    recheck_by_probe,
    undo_without_result,
    verified_undo,
    verify_restore,
)
from countermand.saga.execution.undoable import check_undoable, check_undoable_again
from countermand.saga.history.runs import StepPayloads, describe_workflow, load_payloads, read_closed, read_closed_since
from countermand.saga.history.steps import RecordedStep
from countermand.saga.model.activity_inputs import (
    BROKEN_CALLBACK,
    CONFLICT,
    INNER_VERDICTS,
    NOT_CALLED,
    REFUSED,
    UNAVAILABLE,
    CallFailure,
    PreviewInput,
    ProbeOutput,
    ProposedCall,
    StepInput,
    StepOutput,
    UndoInput,
    UndoOutput,
    owns_name,
    preview_name,
    price_name,
    probe_name,
    read_name,
    undo_activity_name,
    undoable_name,
)
from countermand.saga.model.backoff import Backoff
from countermand.saga.model.changed_values import UndoPreview
from countermand.saga.model.default_timeouts import CALL_TIMEOUT, FIRST_RETRY_PAUSE, PROBE_ATTEMPTS
from countermand.saga.model.errors import (
    DECLARE_RESTORE,
    AuditLogRewound,
    BrokenCallback,
    NotCalled,
    NotStarted,
    PartlyDone,
    PresumedRefusal,
    ReturnedRefusal,
    ToolRefused,
    ToolUnavailable,
    UndoConflict,
)
from countermand.saga.model.exception_formatting import as_one_line
from countermand.saga.model.ids import REVOKE
from countermand.saga.model.masking import masked_for_log, masked_refusal
from countermand.saga.model.pending import StillPending
from countermand.saga.model.policy import Money
from countermand.saga.model.reports import SagaState
from countermand.saga.model.serialization import (
    load,
    well_formed,
    well_formed_texts,
)
from countermand.saga.model.sizes import SEARCHED_CHARACTERS, truncated
from countermand.saga.model.tool_spec import SnapshotReaders, ToolSpec
from countermand.saga.model.types import (
    INTERACTIVE_RECOVERY_TIMEOUT,
    CallOutcome,
    EffectKind,
    JsonObject,
    ObjectSnapshot,
    Principal,
    ProbeAnswer,
    ProbeResult,
    StepContext,
    UndoResult,
)
from countermand.saga.pipeline.http_and_network_errors import classify, retry_after_of
from countermand.saga.pipeline.inner_calls import OuterCall
from countermand.saga.pipeline.pipeline import AttemptPipeline, AttemptRequest, ToolOperation
from countermand.saga.records.claimants import is_superseded

HEARTBEAT_INTERVAL = timedelta(seconds=0.5)
_LONGEST_HEARTBEAT_INTERVAL = timedelta(seconds=3)

_EXPECTED = ApplicationErrorCategory.BENIGN
"""A provider's refusal is not an error of the worker, so the worker does not log it as one."""

_ERROR_BYTES = 4_000
"""The most of a tool's error text that is sent; enforced here because the worker may use another failure converter."""

_READ_AFTER_WITHIN = timedelta(seconds=10)
"""How long a call's response waits for the read of its object."""

_RECORD_WITHIN = 2
"""Seconds that an undo waits for its saga's record."""

_RATE_TOLERANCE = timedelta(milliseconds=20)
"""A call whose rate slot is this near is made at once: a timer and another activity would take longer."""

# The SDK's type for what a worker accepts as an activity.
Activity = Callable[..., Any]

_Compensation = Callable[[StepContext, BaseModel, BaseModel | None], Awaitable[UndoResult]]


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
            made[undo_activity_name(tool)] = _undo(tool, tool.undo, pipeline)
            made[preview_name(tool.name)] = _preview(tool, pipeline)
        if tool.undoable:
            made[undoable_name(tool)] = _undoable(tool, pipeline)
        # A read may be pending too, and is then polled by ``_read_again``.
        if tool.probe or tool.effect is EffectKind.READ:
            made[probe_name(tool)] = _probe(tool, pipeline)
        if tool.tracking:
            made[read_name(tool)] = _read(tool, tool.tracking.before, pipeline)
        if tool.price:
            made[price_name(tool)] = _price(tool, tool.price, pipeline)
        if tool.owns:
            made[owns_name(tool)] = _owns(tool, tool.owns, pipeline)
    return made


def _forward(tool: ToolSpec, pipeline: AttemptPipeline) -> Activity:
    """The activity that makes a tool's call."""

    @activity.defn(name=tool.name)
    async def forward(step: StepInput) -> StepOutput:
        outer = OuterCall(_this_attempt(step.call, step.snapshot), tool, step.inner_rules)
        try:
            output = await _make_call(step, outer, pipeline)
        except ApplicationError as error:
            if not outer.verdicts:
                raise
            raise _marked_as_expected(error, {INNER_VERDICTS: [each.model_dump() for each in outer.verdicts]}) from None
        return output.model_copy(update={"inner_verdicts": tuple(outer.verdicts)})

    return forward


async def _make_call(step: StepInput, outer: OuterCall, pipeline: AttemptPipeline) -> StepOutput:
    """Make a call, with the probe and the read that share its activity."""
    tool = outer.tool
    call = outer.call
    if not step.has_rate_slot:
        # The saga waits for the slot, not the activity. If this worker died during a wait here, nobody could tell
        # whether the call had been made.
        delay = await pipeline.reserve_rate_slot(tool)
        if delay > _RATE_TOLERANCE:
            message = f"not run: it was waiting for the rate limit of {tool.provider}"
            failure = CallFailure(message=message, outcome=CallOutcome.REFUSED, rate_slot_in=delay)
            return StepOutput(result=None, failure=failure)

    async with _tool_errors(), heartbeats():
        if call.for_undo:
            # Another account would take the key for a new one.
            await check_environment(call)
        args = load(tool.args, step.args)
        try:
            output = await _attempt_call(outer, args, pipeline, is_repeat=step.repeated)
        except ReturnedRefusal as refusal:
            # After an unanswered attempt, the saga itself probes a call that is refused.
            if not step.repeated:
                await _confirm_refusal(refusal, tool, call, args, pipeline)
            raise

    # A restorable tool has ``tracking``. If its call has succeeded, its object is read in the same activity.
    if tool.tracking is None or output.result is None or output.failure is not None:
        return output
    snapshot = await _read_after(tool, tool.tracking, call, step.args, pipeline=pipeline)
    return StepOutput(result=output.result, snapshot=snapshot)


async def _confirm_refusal(
    refusal: ReturnedRefusal, tool: ToolSpec, call: StepContext, args: BaseModel, pipeline: AttemptPipeline
) -> None:
    """Raise ``ToolUnavailable`` if the tool's probe contradicts a refusal that it has returned.

    A probe that keeps failing proves nothing, so the declaration is then believed, as it would be without a probe.
    """
    if tool.probe is None or tool.effect is EffectKind.READ:
        return
    within = min(INTERACTIVE_RECOVERY_TIMEOUT, tool.timeout / 2)
    try:
        async with pipeline.attempt(AttemptRequest(tool, ToolOperation.PROBE, within, call, has_rate_slot=True)):
            is_found = await _until_answered(partial(finds_effect, tool, call, args))
    except ToolUnavailable:
        log_for_saga(f"the probe of {tool.name} keeps failing, and has not confirmed its refusal")
        return
    if is_found:
        raise ToolUnavailable(f"it returned {str(refusal)!r:.120}, but its probe finds the effect") from refusal


async def _until_answered(probe: Callable[[], Awaitable[bool | None]]) -> bool | None:
    pauses = Backoff(0.2, 5).seconds()
    while True:
        with suppress(Exception):
            return await probe()
        await asyncio.sleep(next(pauses))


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
        async with pipeline.attempt(_within_activity(request)):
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
        async with _attempt(pipeline, AttemptRequest(tool, ToolOperation.READ, CALL_TIMEOUT, step.call)):
            snapshot = await before(_this_attempt(step.call), load(tool.args, step.args))
            return recordable_snapshot(snapshot)

    return read


async def _read_after(
    tool: ToolSpec, tracking: SnapshotReaders, call: StepContext, args: JsonObject, *, pipeline: AttemptPipeline
) -> ObjectSnapshot | None:
    """Read the object of a successful call, so that its undo can recognize a later change by another party.

    No failure, not even a cancel, may lose the call's response. An undo can do without this snapshot.
    """
    # The read shares its call's rate slot, because the response is not durable until the activity ends.
    request = AttemptRequest(tool, ToolOperation.READ, _READ_AFTER_WITHIN, call, has_rate_slot=True)
    try:
        async with _attempt(pipeline, request):
            read = partial(tracking.after, call, load(tool.args, args))
            snapshot = await _with_retries(read)
            return None if snapshot is None else recordable_snapshot(snapshot)
    except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - logged
        log_for_saga(f"the object of {tool.name} can't be read after its call: {as_one_line(error)}")
        return None


async def _with_retries(read: Callable[[], Awaitable[ObjectSnapshot | None]]) -> ObjectSnapshot | None:
    """Repeat a read after a transient fault. Without its value, a person may have to decide on the undo."""
    for _ in range(PROBE_ATTEMPTS):
        try:
            return await read()
        except Exception as error:
            if not classify(error).is_transient:
                raise
            await asyncio.sleep(FIRST_RETRY_PAUSE.total_seconds())
    return await read()


def _undo(tool: ToolSpec, compensate: _Compensation, pipeline: AttemptPipeline) -> Activity:
    """The activity that undoes a tool's call."""

    @activity.defn(name=undo_activity_name(tool))
    async def undo(step: UndoInput) -> UndoOutput:
        async with _logged_undo(step), _tool_errors():
            # The last recheck ends the watch, so it waits while this worker knows of an attempt that may land.
            if step.is_last_recheck and pipeline.attempts.may_still_land(step.call):
                raise ToolUnavailable("an attempt at the call may still take effect")
            try:
                return await _undo_step(step, tool, compensate, pipeline)
            except StillPending as accepted:
                return UndoOutput(effective=False, pending=accepted.pending)

    return undo


@asynccontextmanager
async def _logged_undo(step: UndoInput) -> AsyncGenerator[None]:
    """Log a failed attempt at an undo in one line. It may be retried for hours, so only the first has a traceback."""
    try:
        yield
    except Exception as error:
        if isinstance(error, ApplicationError):
            why = error.message
            is_expected = error.category is _EXPECTED
        else:
            why = f"{type(error).__name__}: {error}"
            is_expected = False
        attempt = _this_attempt(step.call).attempt
        call = f"{step.tool} (saga {step.call.saga_id}, step {step.call.step_no})"
        if isinstance(error, ApplicationError) and error.type == REFUSED:
            # The refusal may be ours, as for a call in doubt. The tool's undo has then not been called.
            outcome = f"{call} was not undone"
        else:
            outcome = f"the undo of {call} failed at attempt {attempt}"
        logging.getLogger("countermand").warning(
            "%s: %s", outcome, masked_for_log(as_one_line(why)), exc_info=attempt == 1 and not is_expected
        )
        raise _marked_as_expected(error) from None


def _marked_as_expected(error: Exception, *further_details: object) -> ApplicationError:
    """The same failure, marked so that the worker does not log it a second time, with its traceback."""
    if not isinstance(error, ApplicationError):
        return ApplicationError(str(error), type=type(error).__name__, category=_EXPECTED)
    return ApplicationError(
        error.message,
        *error.details,
        *further_details,
        type=error.type,
        non_retryable=error.non_retryable,
        next_retry_delay=error.next_retry_delay,
        category=_EXPECTED,
    )


@dataclass(frozen=True)
class _CallToUndo:
    """What the functions of a tool get for an undo. ``result`` is None if the call got no response."""

    call: StepContext
    args: BaseModel
    result: JsonObject | None


async def _load_call(step: UndoInput, tool: ToolSpec) -> _CallToUndo | None:
    """Load the call that an undo is for. Returns None if a later call has found its effect gone."""
    await check_environment(step.call)
    if tool.once_per and await _is_revoked(step.call) and await is_superseded(activity.client(), step.call):
        return None
    stored = StepPayloads(step.args, step.result, step.snapshot)
    if step.left_out is not None:
        # They were too large for the activity's input, so they are read from the saga's history.
        stored = await load_payloads(activity.client(), step.call, step.tool, step.left_out)
    return _CallToUndo(_this_attempt(step.call, stored.snapshot), recorded_args(tool, stored.args), stored.result)


def _undoable(tool: ToolSpec, pipeline: AttemptPipeline) -> Activity:
    """The activity that looks ahead to a call's undo. It fails with a conflict if the tool objects."""

    @activity.defn(name=undoable_name(tool))
    async def undoable(step: UndoInput) -> None:
        async with _attempt(pipeline, AttemptRequest(tool, ToolOperation.PREVIEW, tool.undo_timeout, step.call)):
            if loaded := await _load_call(step, tool):
                await check_undoable(tool, loaded.call, loaded.args, loaded.result)

    return undoable


async def _undo_step(
    step: UndoInput, tool: ToolSpec, compensate: _Compensation, pipeline: AttemptPipeline
) -> UndoOutput:
    """Run a step's undo, and say what evidence there is that its effect is gone."""
    async with _attempt(pipeline, AttemptRequest(tool, ToolOperation.UNDO, tool.undo_timeout, step.call)):
        await _check_not_restored(step.call)
        loaded = await _load_call(step, tool)
        if loaded is None:
            return UndoOutput(effective=False, evidence="verified", detail="a later call has found the effect gone")
        call, args, result = loaded.call, loaded.args, loaded.result
        answered = result is not None
        is_recheck = step.check is not None

        # An undo that is pending at its provider has passed this check.
        if not step.is_forced and call.undo_reference is None:
            check = check_undoable_again if is_recheck or call.attempt > 1 else check_undoable
            await check(tool, call, args, result)
        if tool.is_restorable:
            # This undo writes the snapshot back, so it needs neither a result nor a probe.
            undone = await compensate(call, args, None)
            return verify_restore(undone, call, answered=answered, last_recheck=step.is_last_recheck)

        if result is None:
            undo = partial(undo_without_result, tool, compensate, call, args, is_recheck=is_recheck)
        elif is_recheck and (settled := await recheck_by_probe(tool, call, args, is_last=step.is_last_recheck)):
            return settled
        else:
            undo = partial(compensate, call, args, recorded_result(tool, result))
        output = await verified_undo(
            tool, undo, call, args, answered=answered, last_recheck=step.is_last_recheck, is_recheck=is_recheck
        )
    return output.model_copy(update={"detail": well_formed(output.detail)})


async def _is_revoked(call: StepContext) -> bool:
    """Whether the running undo belongs to a revocation, or to its residuals."""
    is_rollback = activity.info().workflow_id == call.saga_id
    return not is_rollback and await describe_workflow(activity.client(), f"{REVOKE}{call.saga_id}") is not None


async def _check_not_restored(call: StepContext) -> None:
    """Refuse the undo of a saga that runs again from a backup: it may have committed since that backup was made.

    Say Temporal is restored to a moment at which the saga was open. Its client is long gone, so the saga rolls back,
    and would undo effects that it has committed. Its record in the database shows that.
    """
    info = activity.info()
    if info.workflow_id != call.saga_id:
        # A revocation, a recovery or a workflow for residuals is meant to undo a saga that has closed.
        return

    client = activity.client()
    reading = read_closed_since(client, call.saga_id, call.execution, info.workflow_run_id or "")
    try:
        closed = await asyncio.wait_for(reading, _RECORD_WITHIN)
    except AuditLogRewound as behind:
        # The database was restored too. It may have lost the record of any saga that began before its gap ended.
        saga = await client.get_workflow_handle(call.saga_id).describe()
        if saga.start_time < behind.lost_until:
            raise ToolRefused(str(behind)) from behind
        return
    except Exception:  # noqa: BLE001 - a rollback must not depend on the database
        return
    # A saga writes its record when it closes, so one that is still undoing has none, unless it has closed once before.
    # If it was rolled back completely then, the same undos are harmless.
    if closed is not None and closed.state is not SagaState.COMPENSATED:
        raise ToolRefused(f"the saga's record says that it is {closed.state}: {DECLARE_RESTORE}")


def _probe(tool: ToolSpec, pipeline: AttemptPipeline) -> Activity:
    """The activity that asks whether a call took effect, and polls a call that is pending."""

    @activity.defn(name=probe_name(tool))
    async def probe(step: StepInput) -> ProbeOutput:
        # Read these first: an attempt that ends while the probe runs may land just after the probe's read.
        may_still_land = pipeline.attempts.may_still_land(step.call)
        attempt_runs = pipeline.attempts.is_running(step.call)
        async with _attempt(pipeline, AttemptRequest(tool, ToolOperation.PROBE, CALL_TIMEOUT, step.call)):
            await check_environment(step.call)
            stored = StepPayloads(step.args, None, step.snapshot)
            if step.left_out is not None:
                stored = await load_payloads(activity.client(), step.call, tool.name, step.left_out)
            ask = tool.probe or partial(_read_again, tool)
            call = _this_attempt(step.call, stored.snapshot)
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

        result = None
        # An object's value does not show who set it, so it replaces a call's result only after a lost response.
        if probed.result is not None and (step.recovering or not tool.is_restorable):
            # If the result can't be kept, the answer still counts: the call landed, and is undone without its result.
            with suppress(UnserializableResult):
                result = result_payload(tool, probed.result)
        snapshot = None
        if step.recovering and tool.tracking is not None and result is not None:
            snapshot = await _read_after(tool, tool.tracking, call, stored.args, pipeline=pipeline)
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


def _preview(tool: ToolSpec, pipeline: AttemptPipeline) -> Activity:
    """The activity that says what the undo of a committed step would find, before a person confirms a revocation."""

    @activity.defn(name=preview_name(tool.name))
    async def preview(given: PreviewInput) -> UndoPreview:
        async with _attempt(pipeline, AttemptRequest(tool, ToolOperation.PREVIEW, CALL_TIMEOUT)):
            step = await _committed_step(given)
            if not step.in_effect or await is_superseded(activity.client(), step.call):
                return UndoPreview(is_gone=True)

            await check_environment(step.call)
            call = step.call.model_copy(update={"snapshot": step.snapshot})
            args = recorded_args(tool, step.args)
            try:
                await check_undoable(tool, call, args, step.result)
            except UndoConflict as objection:
                return UndoPreview(objection=str(objection))
            if tool.preview is not None:
                return await tool.preview(call, args)

            is_found = await finds_effect(tool, call, args)
            return UndoPreview(has_looked=is_found is not None or tool.undoable is not None, is_gone=is_found is False)

    return preview


async def is_effect_gone(tool: ToolSpec, step: RecordedStep, pipeline: AttemptPipeline) -> bool:
    """Whether a tool's probe misses a finished call's effect. Raises if the probe fails."""
    snapshot = step.snapshot
    changed_nothing = snapshot is not None and snapshot.has_after and snapshot.before == snapshot.after
    if step.result is None or tool.probe is None or changed_nothing:
        return False
    async with _attempt(pipeline, AttemptRequest(tool, ToolOperation.PROBE, CALL_TIMEOUT)):
        await check_environment(step.call)
        call = step.call.model_copy(update={"snapshot": snapshot})
        return await finds_effect(tool, call, recorded_args(tool, step.args), only_own=True) is False


async def _committed_step(given: PreviewInput) -> RecordedStep:
    """Read a step from its saga's record. Raises ``ToolRefused`` unless that still has its arguments and result."""
    record = await read_closed(activity.client(), given.saga_id, given.execution)
    steps = record.steps if record else ()
    step = next((step for step in steps if step.no == given.step_no), None)
    if step is None or step.left_out is not None:
        raise ToolRefused("its record has expired, or was erased")
    return step


def _price(
    tool: ToolSpec, price_of: Callable[[BaseModel, Principal], Awaitable[Money]], pipeline: AttemptPipeline
) -> Activity:
    """The activity that says what a call would cost, for the policy's limits and approvals."""

    @activity.defn(name=price_name(tool))
    async def price(step: ProposedCall) -> Money:
        async with _attempt(pipeline, AttemptRequest(tool, ToolOperation.PRICE, CALL_TIMEOUT)):
            return await price_of(load(tool.args, step.args), step.principal)

    return price


def _owns(
    tool: ToolSpec, is_owner: Callable[[BaseModel, Principal], Awaitable[bool]], pipeline: AttemptPipeline
) -> Activity:
    """The activity that says whether a call's principal owns what the call names."""

    @activity.defn(name=owns_name(tool))
    async def owns(call: ProposedCall) -> bool:
        async with _attempt(pipeline, AttemptRequest(tool, ToolOperation.OWNS, CALL_TIMEOUT)):
            return await is_owner(load(tool.args, call.args), call.principal)

    return owns


def _this_attempt(call: StepContext, snapshot: ObjectSnapshot | None = None) -> StepContext:
    """Return the call with its snapshot, and with the number of the running attempt.

    Temporal counts each activity's attempts from 1, but a call or an undo may have several activities. ``call.attempt``
    is the number of this activity's first attempt.
    """
    attempt = call.attempt + activity.info().attempt - 1
    return call.model_copy(update={"attempt": attempt, "snapshot": snapshot})


@asynccontextmanager
async def _attempt(pipeline: AttemptPipeline, request: AttemptRequest) -> AsyncGenerator[None]:
    """Run the body through the pipeline, with heartbeats, and with its errors as Temporal failures."""
    async with _tool_errors(), heartbeats(), pipeline.attempt(_within_activity(request)):
        yield


def _within_activity(request: AttemptRequest) -> AttemptRequest:
    """Shorten an attempt to the time of its activity, which the saga may have taken from an earlier release."""
    available = activity.info().start_to_close_timeout
    if not available or request.timeout is None:
        return request
    timeout = min(request.timeout, available)
    return replace(request, timeout=timeout, start_allowance=min(request.start_allowance, available - timeout))


@asynccontextmanager
async def _tool_errors() -> AsyncGenerator[None]:
    """Turn a tool's errors into Temporal failures; other exceptions pass, and mean an unknown outcome."""
    try:
        yield
    except UndoConflict as error:
        conflict = well_formed_texts(error.conflict.model_dump(mode="json"))
        message = truncated(well_formed(str(error)), _ERROR_BYTES)
        raise ApplicationError(message, conflict, type=CONFLICT, non_retryable=True, category=_EXPECTED) from None
    except ToolRefused as error:
        message = truncated(well_formed(str(error)), _ERROR_BYTES)
        details = [NOT_CALLED] if isinstance(error, NotCalled) else []
        if isinstance(error, BrokenCallback):
            details.append(BROKEN_CALLBACK)
        raise ApplicationError(message, *details, type=REFUSED, non_retryable=True, category=_EXPECTED) from None
    except ToolUnavailable as error:
        _log_if_shortened(error)
        raise ApplicationError(
            as_one_line(error), error.kind, type=UNAVAILABLE, next_retry_delay=error.retry_after, category=_EXPECTED
        ) from None
    except ValidationError as error:
        # A retry can't fix it, and the call may have had its effect.
        raise ApplicationError(as_one_line(error), type="ValidationError", non_retryable=True) from error
    except BrokenExecutor as error:
        # The SDK would take the tool's pool for its own, and stop the whole worker.
        raise ApplicationError(as_one_line(error), type=type(error).__name__) from error
    except Exception as error:
        # A forward call's error arrives classified. One from a probe, a read or a price does not.
        kind = classify(error)
        if isinstance(error, ApplicationError) or not kind.is_transient:
            raise
        raise ApplicationError(
            as_one_line(error),
            kind,
            type=type(error).__name__,
            next_retry_delay=retry_after_of(error),
            category=_EXPECTED,
        ) from None


def _log_if_shortened(error: ToolUnavailable) -> None:
    """The history gets only one line of a provider's error, so the worker's log keeps the rest."""
    if as_one_line(error) != str(error):
        log_for_saga(f"the full error of the provider: {error}")


@asynccontextmanager
async def heartbeats(*, sparse: bool = False) -> AsyncGenerator[None]:
    """Send heartbeats while the body runs, so that a cancel and a lost worker are noticed within seconds.

    Each heartbeat is a write in Temporal. ``sparse`` sends only as many as the activity's timeout needs, for work that
    runs in large numbers and need not learn of a cancel promptly.
    """
    timeout = activity.info().heartbeat_timeout or timedelta()
    interval = timeout / 4 if sparse else min(timeout / 10, _LONGEST_HEARTBEAT_INTERVAL)
    interval = max(interval, HEARTBEAT_INTERVAL)

    async def beat() -> None:
        while True:
            await asyncio.sleep(interval.total_seconds())
            activity.heartbeat()

    task = asyncio.create_task(beat())
    try:
        yield
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task
