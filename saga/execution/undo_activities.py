"""The activities that undo a call, ask whether it may still be undone, and preview its revocation."""

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial

from pydantic import BaseModel
from temporalio import activity
from temporalio.exceptions import ApplicationError

from countermand.saga.execution.activity_context import (
    EXPECTED,
    Activity,
    heartbeats,
    marked_as_expected,
    run_attempt,
    this_attempt,
    tool_errors,
)
from countermand.saga.execution.equal_effects import ANOTHER_EFFECT, probe_shows_another, without_later_calls
from countermand.saga.execution.later_sagas import harmed_sagas
from countermand.saga.execution.reset_guards import start_of_own_run, undone_before_reset
from countermand.saga.execution.results import (
    log_for_saga,
    recorded_args,
    recorded_result,
)
from countermand.saga.execution.undo_verification import (
    Seen,
    as_forward_call,
    clarified_by_probe,
    finds_effect,
    recheck_by_probe,
    undo_without_result,
    verified_undo,
    verify_restore,
)
from countermand.saga.execution.undoable import check_undoable, check_undoable_again
from countermand.saga.execution.unnamed import check_same_folder
from countermand.saga.history.extract import decode
from countermand.saga.history.payloads import StepPayloads, load_payloads
from countermand.saga.history.runs import ClosedSaga, read_closed, read_closed_since
from countermand.saga.ledger.handover import Handover, RevocationTrigger
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.activity_inputs import (
    REFUSED,
    PreviewInput,
    UndoInput,
    UndoOutput,
    group_preview_name,
    preview_name,
    undo_activity_name,
    undoable_name,
)
from countermand.saga.model.changed_values import UndoPreview, saga_mark
from countermand.saga.model.conflicts import NOT_UNDOABLE
from countermand.saga.model.errors import (
    DECLARE_RESTORE,
    JUDGE_THE_UNDO,
    AuditLogRewound,
    ToolRefused,
    ToolUnavailable,
    UndoConflict,
)
from countermand.saga.model.exception_formatting import as_one_line, for_developer
from countermand.saga.model.masking import masked_for_log
from countermand.saga.model.pending import StillPending
from countermand.saga.model.reports import SagaState
from countermand.saga.model.serialization import (
    well_formed,
)
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.toolset import bound
from countermand.saga.model.types import (
    JsonObject,
    StepContext,
    UndoResult,
)
from countermand.saga.pipeline.inner_calls import inner_keys
from countermand.saga.pipeline.pipeline import AttemptPipeline, AttemptRequest, ToolOperation
from countermand.saga.records.claimants import is_superseded

_RECORD_WITHIN = 2
"""Seconds that an undo waits for its saga's record."""

_Compensation = Callable[[StepContext, BaseModel, BaseModel | None], Awaitable[UndoResult]]


def undo_activity(tool: ToolSpec, compensate: _Compensation, pipeline: AttemptPipeline) -> Activity:
    """The activity that undoes a tool's call."""

    @activity.defn(name=undo_activity_name(tool))
    async def undo(step: UndoInput) -> UndoOutput:
        async with _logged_undo(step), tool_errors():
            # The last recheck ends the watch, so it waits while this worker knows of an attempt that may land.
            if step.is_last_recheck and pipeline.attempts.may_still_land(step.call):
                raise ToolUnavailable("an attempt at the call may still take effect")
            keys: set[str] = set()
            try:
                with bound(inner_keys, keys):
                    output = await _undo_step(step, tool, compensate, pipeline)
            except StillPending as accepted:
                output = UndoOutput(effective=False, pending=accepted.pending)
            return output.model_copy(update={"inner_keys": tuple(sorted(keys))})

    return undo


@asynccontextmanager
async def _logged_undo(step: UndoInput) -> AsyncGenerator[None]:
    """Log a failed attempt at an undo in one line. It may be retried for hours, so only the first has a traceback."""
    try:
        yield
    except Exception as error:
        if isinstance(error, ApplicationError):
            why = error.message
            is_expected = error.category is EXPECTED
        else:
            why = f"{type(error).__name__}: {error}"
            is_expected = False
        attempt = this_attempt(step.call).attempt
        call = f"{step.tool} (saga {step.call.saga_id}, step {step.call.step_no})"
        if isinstance(error, ApplicationError) and error.type == REFUSED:
            # The refusal may be ours, as for a call in doubt. The tool's undo has then not been called.
            outcome = f"{call} was not undone"
        else:
            outcome = f"the undo of {call} failed at attempt {attempt}, so check that undo and its provider"
        logging.getLogger("countermand").warning(
            "%s: %s", outcome, masked_for_log(as_one_line(why)), exc_info=attempt == 1 and not is_expected
        )
        raise marked_as_expected(error) from None


@dataclass(frozen=True)
class _CallToUndo:
    """What the functions of a tool get for an undo. ``result`` is None if the call got no response."""

    call: StepContext
    args: BaseModel
    result: JsonObject | None


async def _load_call(step: UndoInput, tool: ToolSpec) -> _CallToUndo | None:
    """Load the call that an undo is for. Returns None if a later call has found its effect gone."""
    await check_same_folder(step.call)
    if tool.once_per and await _revocation_of(step.call) and await is_superseded(activity.client(), step.call):
        return None
    stored = StepPayloads(step.args, step.result, step.snapshot)
    if step.left_out is not None:
        # They were too large for the activity's input, so they are read from the saga's history.
        stored = await load_payloads(activity.client(), step.call, step.tool, step.left_out)
    return _CallToUndo(this_attempt(step.call, stored.snapshot), recorded_args(tool, stored.args), stored.result)


def undoable_activity(tool: ToolSpec, pipeline: AttemptPipeline) -> Activity:
    """The activity that looks ahead to a call's undo. It fails with a conflict if the tool objects."""

    @activity.defn(name=undoable_name(tool))
    async def undoable(step: UndoInput) -> None:
        async with run_attempt(pipeline, AttemptRequest(tool, ToolOperation.PREVIEW, tool.undo_timeout, step.call)):
            if loaded := await _load_call(step, tool):
                await check_undoable(tool, loaded.call, loaded.args, loaded.result)

    return undoable


async def _undo_step(
    step: UndoInput, tool: ToolSpec, compensate: _Compensation, pipeline: AttemptPipeline
) -> UndoOutput:
    """Run a step's undo, and say what evidence there is that its effect is gone."""
    async with run_attempt(pipeline, AttemptRequest(tool, ToolOperation.UNDO, tool.undo_timeout, step.call)):
        await _check_not_restored(step.call)
        if recorded := await undone_before_reset(step, tool):
            return recorded
        loaded = await _load_call(step, tool)
        if loaded is None:
            return UndoOutput(effective=False, evidence="verified", detail="a later call has found the effect gone")
        if loaded.call.may_be_redone:
            tool = without_later_calls(tool)

        # An undo that is pending at its provider has passed this check.
        must_ask = not step.is_forced and loaded.call.undo_reference is None
        if must_ask:
            await _check_still_undoable(step, tool, loaded)
            await _check_harms_nobody(step, tool, loaded)
        try:
            output = await _undo_and_verify(step, tool, compensate, loaded)
        except ToolRefused as refusal:
            # The order may have shipped since the question. Its saga then stops, and releases its locks.
            if must_ask:
                await _raise_objection(tool, loaded, refusal)
            raise
    output = clarified_by_probe(output, tool, step, answered=loaded.result is not None)
    if output.unclear_answer and step.check is None and tool.probe is None:
        log_for_saga(f"the undo of {tool.name} has an unclear answer: {JUDGE_THE_UNDO}")
    return output.model_copy(update={"detail": well_formed(output.detail)})


async def _check_still_undoable(step: UndoInput, tool: ToolSpec, loaded: _CallToUndo) -> None:
    """Raise ``UndoConflict`` if ``undoable`` objects, right before an attempt at the undo."""
    if step.check is None and loaded.call.attempt == 1:
        await check_undoable(tool, loaded.call, loaded.args, loaded.result)
        return
    try:
        await check_undoable_again(tool, loaded.call, loaded.args, loaded.result)
    except UndoConflict as objection:
        # The obstacle may be the work of an attempt without a response, which an operator must know before accepting.
        raise UndoConflict(f"{objection}, or an earlier attempt has undone it", objection.conflict) from objection


async def _check_harms_nobody(step: UndoInput, tool: ToolSpec, loaded: _CallToUndo) -> None:
    """Raise ``UndoConflict`` if a revocation would harm a later effect. Unlike a preview, the undo holds its locks."""
    # A recheck follows an undo that has passed this check.
    if step.check is not None or not (revocation := await _revocation_of(step.call)):
        return
    absent = revocation.why.absent if isinstance(revocation.why, RevocationTrigger) else {}
    recorded = await _read_recorded(step.call.saga_id, step.call.execution, step.call.step_no)
    harmed = recorded and await harmed_sagas(tool, *recorded, absent_at=absent.get(step.call.step_no))
    if harmed and await finds_effect(tool, loaded.call, loaded.args) is not Seen.ABSENT:
        raise UndoConflict(min(harmed.values()), NOT_UNDOABLE)
    if await probe_shows_another(tool, as_forward_call(loaded.call), loaded.args, loaded.result):
        raise UndoConflict(ANOTHER_EFFECT, NOT_UNDOABLE)


async def _raise_objection(tool: ToolSpec, loaded: _CallToUndo, refusal: ToolRefused) -> None:
    """Raise ``UndoConflict`` if ``undoable`` explains why an undo was refused."""
    try:
        await check_undoable_again(tool, loaded.call, loaded.args, loaded.result)
    except UndoConflict as objection:
        # An undo of several requests may have refunded the order, which an operator must know before accepting it.
        message = for_developer(f"{objection}, and may be partly undone", f"its undo was refused: {refusal}")
        raise UndoConflict(message, objection.conflict) from refusal
    except Exception as error:  # noqa: BLE001 - it must not have a refused undo retried
        log_for_saga(f"{tool.name} can't say whether it may still be undone: {as_one_line(error)}; check undoable=")


async def _undo_and_verify(
    step: UndoInput, tool: ToolSpec, compensate: _Compensation, loaded: _CallToUndo
) -> UndoOutput:
    call = loaded.call
    args = loaded.args
    answered = loaded.result is not None
    is_recheck = step.check is not None
    if tool.is_restorable:
        # This undo writes the snapshot back, so it needs neither a result nor a probe.
        undone = await compensate(call, args, None)
        return verify_restore(undone, call, answered=answered, last_recheck=step.is_last_recheck)

    if loaded.result is None:
        undo = partial(undo_without_result, tool, compensate, call, args, is_recheck=is_recheck)
    elif step.check and (settled := await recheck_by_probe(tool, call, args, step.check)):
        return settled
    else:
        undo = partial(compensate, call, args, recorded_result(tool, loaded.result))
    return await verified_undo(
        tool,
        undo,
        call,
        args,
        answered=answered,
        last_recheck=step.is_last_recheck,
        is_recheck=is_recheck,
        must_show=step.must_show,
    )


async def _revocation_of(call: StepContext) -> Handover | None:
    """What the revocation to which the running undo belongs has started with; None for any other undo."""
    info = activity.info()
    if info.workflow_id == call.saga_id:
        return None
    handover = await decode(activity.client().data_converter, (await start_of_own_run()).input, Handover)
    return handover if handover.is_revoked else None


async def _check_not_restored(call: StepContext) -> None:
    """Refuse the undo of a saga that runs again from a backup: it may have committed since that backup was made.

    Say Temporal is restored to a moment at which the saga was open. Its client is long gone, so the saga rolls back,
    and would undo effects that it has committed. Its record in the database shows that.
    """
    info = activity.info()
    if info.workflow_id != call.saga_id:
        # A later segment is meant to undo a saga that has closed.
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


def preview_activity(tool: ToolSpec, pipeline: AttemptPipeline) -> Activity:
    """The activity that says what the undo of a committed step would find, before a person confirms a revocation."""

    @activity.defn(name=preview_name(tool.name))
    async def preview(given: PreviewInput) -> UndoPreview:
        async with run_attempt(pipeline, AttemptRequest(tool, ToolOperation.PREVIEW, tool.lookup_timeout)):
            saga, step = await _committed_step(given)
            if not step.in_effect or await is_superseded(activity.client(), step.call):
                return UndoPreview(is_gone=True)

            await check_same_folder(step.call)
            call = step.call.model_copy(update={"snapshot": step.snapshot})
            args = recorded_args(tool, step.args)
            try:
                await check_undoable(tool, call, args, step.result)
            except UndoConflict as objection:
                return UndoPreview(objection=str(objection))
            found = await _look_at_provider(tool, call, args, step.result)
            harmed = await harmed_sagas(tool, saga, step)
            return found.model_copy(update={"harmed": harmed, "uses": (*found.uses, saga_mark(call))})

    return preview


def group_preview_activity(tool: ToolSpec, preview: Activity) -> Activity:
    """The activity that previews steps one after another. It returns those before the first that fails."""

    @activity.defn(name=group_preview_name(tool.name))
    async def preview_group(steps: list[PreviewInput]) -> list[UndoPreview]:
        previews: list[UndoPreview] = []
        async with heartbeats():
            # The job repeats the step that has failed as an activity of its own, which reports the error.
            with suppress(Exception):
                for step in steps:
                    # In a task of its own, no step sees the context variables of another user's step.
                    previews.append(await asyncio.ensure_future(preview(step)))  # noqa: PERF401 - it may end early
        return previews

    return preview_group


async def _look_at_provider(
    tool: ToolSpec, call: StepContext, args: BaseModel, result: JsonObject | None
) -> UndoPreview:
    """What a tool's ``read`` or probe shows of a committed call."""
    if call.snapshot is not None and call.snapshot.changed_nothing:
        # There is nothing to restore. But until its saga is revoked, it relies on the one that has set its values.
        return UndoPreview(is_no_op=True)
    if tool.preview is not None:
        return await tool.preview(call, args)

    if await finds_effect(tool, call, args, only_own=True) is Seen.ABSENT:
        # Say a booking was moved to another day. A probe by values misses it now, just as if it had been cancelled.
        if not tool.probes_by_values:
            return UndoPreview(is_gone=True)
        if not tool.undo_names_effect:
            return UndoPreview(is_gone=True, may_have_changed=True)
    # The other effect may be that of a newer call, which the same job undoes first.
    equal_calls = (call.baseline.lock,) if call.baseline and not tool.undo_names_effect else ()
    obstacle = ANOTHER_EFFECT if await probe_shows_another(tool, as_forward_call(call), args, result) else ""
    return UndoPreview(has_looked=tool.undoable is not None, obstacle=obstacle, changes=equal_calls)


async def _committed_step(given: PreviewInput) -> tuple[ClosedSaga, RecordedStep]:
    """Read a step from its saga's record. Raises ``ToolRefused`` unless that still has its arguments and result."""
    recorded = await _read_recorded(given.saga_id, given.execution, given.step_no)
    if recorded is None or recorded[1].left_out is not None:
        raise ToolRefused("its record has expired, or was erased")
    return recorded


async def _read_recorded(saga_id: str, execution: str, step_no: int) -> tuple[ClosedSaga, RecordedStep] | None:
    """Read a saga's record, and one of its steps."""
    record = await read_closed(activity.client(), saga_id, execution)
    return record and next(((record, step) for step in record.steps if step.no == step_no), None)
