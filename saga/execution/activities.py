"""A tool's forward call, undo, probe, read and price as Temporal activities."""

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping
from concurrent.futures import BrokenExecutor
from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from functools import partial
from typing import Any, Literal

from pydantic import BaseModel, ValidationError
from temporalio import activity
from temporalio.exceptions import ApplicationError, ApplicationErrorCategory

from countermand.saga.execution.attempts import Attempts
from countermand.saga.execution.evidence import check_environment, restored, undo_on_evidence, verified_undo
from countermand.saga.history.runs import read_closed, read_left_out
from countermand.saga.model.activity_inputs import (
    CONFLICT,
    NOT_CALLED,
    REFUSED,
    UNAVAILABLE,
    CallFailure,
    OwnsInput,
    PreviewInput,
    PriceInput,
    ProbeOutput,
    StepInput,
    StepOutput,
    UndoInput,
    UndoOutput,
    owns_name,
    preview_name,
    price_name,
    probe_name,
    read_name,
)
from countermand.saga.model.errors import (
    DECLARE_RESTORE,
    AtLeastPartlyDone,
    LogBehind,
    NotCalled,
    NotStarted,
    PartlyDone,
    PresumedRefusal,
    ToolRefused,
    ToolUnavailable,
    UndoConflict,
)
from countermand.saga.model.ids import execution_of
from countermand.saga.model.masking import masked_for_log, masked_refusal
from countermand.saga.model.outlook import Outlook
from countermand.saga.model.pending import StillPending
from countermand.saga.model.policy import Money
from countermand.saga.model.reports import CauseKind, SagaState
from countermand.saga.model.sizes import LARGEST_MAX_BYTES, MAX_BYTES, json_bytes, over_limit, truncated
from countermand.saga.model.tool import AnyTool, Tracking
from countermand.saga.model.types import (
    JSON_OBJECT,
    Effect,
    JsonObject,
    Outcome,
    ProbeAnswer,
    Probed,
    Snapshot,
    StepContext,
)
from countermand.saga.model.values import (
    UNRECORDED,
    check_result,
    load,
    load_recorded,
    violation,
    well_formed,
    well_formed_texts,
)
from countermand.saga.model.wording import as_one_line, for_developer

HEARTBEAT_INTERVAL = timedelta(seconds=0.5)
_LONGEST_HEARTBEAT_INTERVAL = timedelta(seconds=3)

_EXPECTED = ApplicationErrorCategory.BENIGN
"""A provider's refusal is not an error of the worker, so the worker does not log it as one."""

_ERROR_BYTES = 4_000
"""The most of a tool's error text that is sent; enforced here because the worker may use another failure converter."""

_READ_AFTER_WITHIN = timedelta(seconds=10)
"""How long the answer to a call waits for the read of its object."""

_RECORD_WITHIN = 2
"""Seconds that an undo waits for its saga's record."""

Phase = Literal["started", "done", "refused", "failed"]
Watcher = Callable[[StepContext, Phase], Awaitable[None]]
"""Called when an attempt at a call or its undo begins and ends; the ledger has its outcome."""

# The SDK's type for what a worker accepts as an activity.
Activity = Callable[..., Any]


class Unrecordable(ValueError):
    """A result can't be stored in a payload, or could not be read back. A retry would change nothing."""


def activities_of(
    tools: Iterable[AnyTool], watcher: Watcher | None = None, attempts: Attempts | None = None
) -> dict[str, Activity]:
    """The activities that a worker must serve to run these tools, by name; one undo may serve several tools.

    Args:
        tools: The tools to serve.
        watcher: Called when an attempt at a call or an undo begins and ends; must not raise.
        attempts: Shared by the activities of a worker that makes them again for each call.
    """
    served = {tool.name: tool for tool in tools}
    attempts = attempts or Attempts()
    made: dict[str, Activity] = {}
    for tool in served.values():
        made[tool.name] = _forward(tool, watcher, attempts)
        if tool.undo_name:
            made.setdefault(tool.undo_name, _undo(tool.undo_name, served, watcher, attempts))
            made[preview_name(tool.name)] = _preview(tool, attempts)
        if tool.probe or tool.effect is Effect.READ:
            made[probe_name(tool)] = _probe(tool, attempts)
        if tool.tracking and tool.tracking.before:
            made[read_name(tool)] = _read(tool, tool.tracking.before, attempts)
        if tool.price:
            made[price_name(tool)] = _price(tool, attempts)
        if tool.owns:
            made[owns_name(tool)] = _owns(tool, attempts)
    return made


def _forward(tool: AnyTool, watcher: Watcher | None, attempts: Attempts) -> Activity:
    may_land_late = not tool.fenced and tool.effect is not Effect.READ

    async def attempt(call: StepContext, args: BaseModel) -> JsonObject:
        return result_payload(tool, await (tool.forward(call, args) if call.attempt == 1 else _retry(tool, call, args)))

    @activity.defn(name=tool.name)
    async def forward(step: StepInput) -> StepOutput:
        call = _this_attempt(step.call, step.snapshot, repeated=step.repeated)
        # A retry may wait for an earlier attempt that hangs, which is its provider's time.
        timed = _attempt(attempts, tool.execution.timeout, may_wait=call.attempt == 1)
        async with _watched(watcher, call) as ended, timed:
            work, result, failure = attempt(call, load(tool.args, step.args)), None, None
            try:
                result = await (attempts.follow(tool, call, work) if may_land_late else work)
            except StillPending as accepted:
                return StepOutput(result=None, attempt=call.attempt, pending=accepted.pending)
            except NotStarted as error:
                failure = CallFailure(message=str(error), outcome=Outcome.REFUSED, busy=True)
                ended("refused")
            except (PartlyDone, PresumedRefusal, Unrecordable) as error:
                result, failure = _failed(tool, error)
                ended("refused" if failure.kind is CauseKind.REFUSED else "failed")
        snapshot = None
        if tool.tracking and result is not None and failure is None:
            snapshot = await _read_after(tool, tool.tracking, call, step.args, result, attempts=attempts)
        return StepOutput(result=result, attempt=call.attempt, snapshot=snapshot, failure=failure)

    return forward


def _read(
    tool: AnyTool, before: Callable[[StepContext, BaseModel], Awaitable[Snapshot]], attempts: Attempts
) -> Activity:
    @activity.defn(name=read_name(tool))
    async def read(step: StepInput) -> Snapshot:
        async with _attempt(attempts):
            return _recordable(await before(_this_attempt(step.call), load(tool.args, step.args)))

    return read


async def _read_after(
    tool: AnyTool, tracking: Tracking, call: StepContext, args: JsonObject, result: JsonObject, *, attempts: Attempts
) -> Snapshot | None:
    """Read the object of a call that has answered. No failure may lose that answer: an undo can do without this."""
    try:
        async with _attempt(attempts, _READ_AFTER_WITHIN):
            snapshot = await tracking.after(call, load(tool.args, args), load(tool.result, result))
            return snapshot and _recordable(snapshot)
    except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - logged
        activity.logger.warning("the object of %s can't be read after its call: %s", tool.name, as_one_line(error))
        return None


def _recordable(snapshot: Snapshot) -> Snapshot:
    """Raise ``ToolRefused`` unless a payload can hold a snapshot exactly."""
    fields = snapshot.model_dump()
    if why := over_limit("object", json_bytes(fields), MAX_BYTES, "choose fewer with fields=") or violation(fields):
        raise ToolRefused(for_developer("its object can't be recorded", why))
    return snapshot


def _failed(tool: AnyTool, error: PartlyDone | PresumedRefusal | Unrecordable) -> tuple[JsonObject | None, CallFailure]:
    """Convert a call's error into the result to pass to its undo, and a ``CallFailure``."""
    failure = CallFailure(message=masked_refusal(well_formed(str(error))))
    if isinstance(error, PresumedRefusal):
        outcome = Outcome.UNKNOWN if tool.undo and tool.undoes_by_key else Outcome.REFUSED
        return None, failure.model_copy(
            update={"outcome": outcome, "busy": error.busy, "retry_after": error.retry_after}
        )
    if tool.effect is Effect.READ:
        failure = failure.model_copy(update={"outcome": Outcome.REFUSED})
    if isinstance(error, Unrecordable):
        return UNRECORDED, failure.model_copy(update={"kind": CauseKind.LIMIT})
    if isinstance(error, AtLeastPartlyDone):
        failure = failure.model_copy(update={"kind": CauseKind.UNKNOWN})
    if not isinstance(error.result, BaseModel):
        # With a result, the undo knows that the call had an effect, and doubts a "nothing to undo".
        return UNRECORDED if tool.undoes_by_key else None, failure
    try:
        return result_payload(tool, error.result), failure
    except Unrecordable:
        return UNRECORDED, failure


def result_payload(tool: AnyTool, result: BaseModel) -> JsonObject:
    """A result as JSON for a payload: its texts are well-formed, and it is not too large. Raises ``Unrecordable``."""
    try:
        if type(result) is not tool.result:
            # The further fields of a subclass would look like ones that a later release has lost.
            result = load(tool.result, result.model_dump(mode="json", by_alias=False))
        payload = JSON_OBJECT.validate_python(well_formed_texts(result.model_dump(mode="json", by_alias=False)))
        check_result(result, payload)
    except ValueError as error:
        raise Unrecordable(f"its result can't be kept: {as_one_line(error)}") from error
    why = over_limit("result", json_bytes(payload), tool.execution.max_bytes)
    if why is None and activity.client().data_converter.external_storage is None:
        why = over_limit("result", json_bytes(payload), LARGEST_MAX_BYTES, "without an external storage")
    if why is not None:
        raise Unrecordable(why)
    return payload


def _readable_result(tool: AnyTool, result: JsonObject) -> BaseModel | None:
    """A step's result; None if it was not recorded, or can't be read and the undo finds the effect by its key.

    pydantic writes NaN and Infinity as null, and another version of the tool may have returned other fields.
    """
    try:
        return None if result == UNRECORDED else load_recorded(tool.result, result)
    except ValueError as error:
        if not tool.undoes_by_key:
            raise ToolRefused(f"the call's result can't be read: {as_one_line(error)}") from error
        activity.logger.warning("undone without its result, which can't be read: %s", as_one_line(error))
        return None


def _recorded_args(tool: AnyTool, args: JsonObject) -> BaseModel:
    try:
        return load_recorded(tool.args, args)
    except ValueError as error:
        raise ToolRefused(f"the call's arguments can't be read: {as_one_line(error)}") from error


async def _retry(tool: AnyTool, call: StepContext, args: BaseModel) -> BaseModel:
    """Retry a call, unless the probe finds an earlier attempt's result. That attempt may still be running."""
    if tool.probe:
        try:
            probed = await tool.probe(call, args)
        except ToolRefused as error:
            # The provider refused the probe, not the call.
            raise ToolUnavailable(f"the probe for an earlier attempt was refused: {error}") from error
        if probed.answer is ProbeAnswer.LANDED and probed.result is not None:
            return probed.result
        if (attempt := asyncio.current_task()) and attempt.cancelling():
            # A probe in a thread outlasts the cancel, and nothing would cancel or time out the call after it.
            raise ToolUnavailable("not called again: the attempt was given up while its probe ran")
    if not tool.repeatable:
        raise ToolUnavailable("not called again: the tool is not idempotent, and an earlier attempt may take effect")
    try:
        return await tool.forward(call, args)
    except ToolRefused as error:
        if tool.effect is Effect.READ:
            raise
        pause = error.retry_after if isinstance(error, PresumedRefusal) else None
        message = f"refused ({error}), but an earlier attempt may still be running"
        raise ToolUnavailable(message, retry_after=pause) from error


def _undo(name: str, served: Mapping[str, AnyTool], watcher: Watcher | None, attempts: Attempts) -> Activity:
    """The undo activity of that name, which may serve several tools."""

    @activity.defn(name=name)
    async def undo(step: UndoInput) -> UndoOutput:
        async with _logged_undo(step), _attempt(attempts):
            if step.is_last_check and attempts.may_still_land(step.call):
                raise ToolUnavailable("an attempt at the call may still take effect")
            try:
                return await _undo_step(step, served, watcher)
            except StillPending as accepted:
                return UndoOutput(effective=False, pending=accepted.pending)

    return undo


@asynccontextmanager
async def _logged_undo(step: UndoInput) -> AsyncGenerator[None]:
    """Log a failed attempt at an undo in one line. It may be retried for hours, so only the first has a traceback."""
    try:
        yield
    except Exception as error:
        failure = error if isinstance(error, ApplicationError) else None
        message = failure.message if failure else str(error)
        kind = failure.type if failure else type(error).__name__
        attempt = _this_attempt(step.call).attempt
        is_expected = failure is not None and failure.category is _EXPECTED
        logging.getLogger("countermand").warning(
            "the undo of %s (saga %s, step %d) failed at attempt %d: %s",
            step.tool,
            step.call.saga_id,
            step.call.step_no,
            attempt,
            masked_for_log(as_one_line(message if failure else f"{kind}: {message}")),
            exc_info=attempt == 1 and not is_expected,
        )
        # The worker would log any other failure again, with its traceback.
        raise ApplicationError(
            message,
            *(failure.details if failure else ()),
            type=kind,
            non_retryable=failure is not None and failure.non_retryable,
            next_retry_delay=failure and failure.next_retry_delay,
            category=_EXPECTED,
        ) from None


async def _undo_step(step: UndoInput, served: Mapping[str, AnyTool], watcher: Watcher | None) -> UndoOutput:
    tool = served.get(step.tool)
    if tool is None or tool.undo is None:
        raise ApplicationError(
            f"this worker does not serve tool {step.tool!r}, or the tool has no compensation", non_retryable=True
        )
    async with _watched(watcher, step.call), _tool_errors():
        await check_environment(step.call)
        await _check_not_restored(step.call)
        stored = step.args
        result = step.result
        snapshot = step.snapshot
        if step.left_out is not None:
            stored, result, snapshot = await read_left_out(activity.client(), step.call, step.tool, step.left_out)
        args = _recorded_args(tool, stored)
        call = _this_attempt(step.call, snapshot)
        answered = result is not None
        if tool.reads_first:
            return restored(await tool.undo(call, args, None), call, answered=answered, last_check=step.is_last_check)
        if result is None:
            undo = partial(undo_on_evidence, tool, tool.undo, call, args, is_check=step.check is not None)
        else:
            undo = partial(tool.undo, call, args, _readable_result(tool, result))
        if answered and snapshot is not None:
            return restored(await undo(), call, answered=True, last_check=step.is_last_check)
        undone = await verified_undo(tool, undo, call, args, answered=answered, last_check=step.is_last_check)
    return undone.model_copy(update={"detail": well_formed(undone.detail)})


async def _check_not_restored(call: StepContext) -> None:
    """Refuse the undo of a saga that runs again from a backup: it may have committed since that backup was made."""
    info = activity.info()
    if (info.workflow_id, execution_of(info.workflow_run_id or "")) != (call.saga_id, call.execution):
        return
    client = activity.client()
    try:
        closed = await asyncio.wait_for(read_closed(client, call.saga_id, call.execution), _RECORD_WITHIN)
    except LogBehind as behind:
        saga = await client.get_workflow_handle(call.saga_id).describe()
        if saga.start_time < behind.lost_until:
            raise ToolRefused(f"not undone, because {behind}") from behind
        return
    except Exception:  # noqa: BLE001 - a rollback must not depend on the database
        return
    if closed is not None and closed.state is not SagaState.COMPENSATED:
        raise ToolRefused(f"not undone, because the saga's record says that it is {closed.state}: {DECLARE_RESTORE}")


def _probe(tool: AnyTool, attempts: Attempts) -> Activity:
    async def read_again(call: StepContext, args: BaseModel) -> Probed[BaseModel]:
        try:
            return Probed(ProbeAnswer.LANDED, await tool.forward(call, args))
        except ToolRefused as refusal:
            return Probed(ProbeAnswer.NOT_LANDED, failure=str(refusal) or "it was refused")

    @activity.defn(name=probe_name(tool))
    async def probe(step: StepInput) -> ProbeOutput:
        may_still_land = attempts.may_still_land(step.call)
        async with _attempt(attempts):
            await check_environment(step.call)
            args = step.args
            snapshot = step.snapshot
            if step.left_out is not None:
                args, _, snapshot = await read_left_out(activity.client(), step.call, tool.name, step.left_out)
            try:
                probed = await (tool.probe or read_again)(
                    _this_attempt(step.call, snapshot), _recorded_args(tool, args)
                )
            except StillPending as accepted:
                return ProbeOutput(answer=ProbeAnswer.UNKNOWN, pending=accepted.pending)
        if may_still_land and probed.answer is ProbeAnswer.NOT_LANDED:
            return ProbeOutput(answer=ProbeAnswer.UNKNOWN, too_early=True)
        try:
            result = None if probed.result is None else result_payload(tool, probed.result)
        except Unrecordable:
            # The call landed, and can be undone without its result.
            result = None
        return ProbeOutput(
            answer=probed.answer, result=result, failure=truncated(masked_refusal(well_formed(probed.failure)))
        )

    return probe


def _preview(tool: AnyTool, attempts: Attempts) -> Activity:
    @activity.defn(name=preview_name(tool.name))
    async def preview(given: PreviewInput) -> Outlook:
        async with _attempt(attempts):
            record = await read_closed(activity.client(), given.saga_id, given.execution)
            steps = [step for step in record.steps if step.no == given.step_no] if record else []
            if not steps or steps[0].left_out is not None:
                raise ToolRefused("its record has expired, or was erased")
            step = steps[0]
            if not step.in_effect:
                return Outlook(is_gone=True)
            await check_environment(step.call)
            call = step.call.model_copy(update={"snapshot": step.snapshot})
            args = _recorded_args(tool, step.args)
            if tool.preview is not None:
                return await tool.preview(
                    call, args, None if step.result is None else _readable_result(tool, step.result)
                )
            answer = (await tool.probe(call, args)).answer if tool.probe else ProbeAnswer.UNKNOWN
            return Outlook(has_looked=answer is not ProbeAnswer.UNKNOWN, is_gone=answer is ProbeAnswer.NOT_LANDED)

    return preview


def _price(tool: AnyTool, attempts: Attempts) -> Activity:
    @activity.defn(name=price_name(tool))
    async def price(step: PriceInput) -> Money:
        if tool.price is None:
            raise ApplicationError(f"tool {tool.name} has no price", non_retryable=True)
        async with _attempt(attempts):
            return await tool.price(load(tool.args, step.args))

    return price


def _owns(tool: AnyTool, attempts: Attempts) -> Activity:
    @activity.defn(name=owns_name(tool))
    async def first_foreign(ids: OwnsInput) -> str:
        async with _attempt(attempts):
            for claimed in ids.claimed:
                if tool.owns is None or not await tool.owns(ids.principal, claimed, ids.returned):
                    return claimed
        return ""

    return first_foreign


def _this_attempt(call: StepContext, snapshot: Snapshot | None = None, *, repeated: bool = False) -> StepContext:
    """Return the call with its snapshot and its attempt number, which counts the attempts of earlier activities too."""
    attempt = call.attempt - 1 + activity.info().attempt + repeated
    return call.model_copy(update={"attempt": attempt, "snapshot": snapshot})


@asynccontextmanager
async def _watched(watcher: Watcher | None, call: StepContext) -> AsyncGenerator[Callable[[Phase], None]]:
    """Report the body's start and end to ``watcher``. Yields a function that overrides the end phase ``done``."""
    ended: list[Phase] = ["done"]
    if watcher is None:
        yield ended.append
        return
    await watcher(call, "started")
    phase: Phase = "failed"
    try:
        yield ended.append
        phase = ended[-1]
    except ApplicationError as error:
        phase = "refused" if error.type == REFUSED else "failed"
        raise
    finally:
        await watcher(call, phase)


@asynccontextmanager
async def _attempt(
    attempts: Attempts, limit: timedelta | None = None, *, may_wait: bool = False
) -> AsyncGenerator[None]:
    """Run an attempt at a tool's call: with heartbeats, a time limit, and its errors as Temporal failures."""
    async with _tool_errors(), attempts.limited(limit, may_wait=may_wait), heartbeats():
        yield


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
        raise ApplicationError(message, *details, type=REFUSED, non_retryable=True, category=_EXPECTED) from None
    except ToolUnavailable as error:
        _log_if_shortened(error)
        raise ApplicationError(
            as_one_line(error), type=UNAVAILABLE, next_retry_delay=error.retry_after, category=_EXPECTED
        ) from None
    except ValidationError as error:
        # A retry can't fix it, and the call may have had its effect.
        raise ApplicationError(as_one_line(error), type="ValidationError", non_retryable=True) from error
    except BrokenExecutor as error:
        # The SDK would take the tool's pool for its own, and stop the whole worker.
        raise ApplicationError(as_one_line(error), type=type(error).__name__) from error


def _log_if_shortened(error: ToolUnavailable) -> None:
    if as_one_line(error) != str(error):
        activity.logger.warning("the full error of the provider: %s", error)


@asynccontextmanager
async def heartbeats() -> AsyncGenerator[None]:
    """Send heartbeats while the body runs, so that a cancel and a lost worker are noticed within seconds."""
    # Each is a request to Temporal, so an activity that may be silent for longer sends fewer.
    timeout = activity.info().heartbeat_timeout or timedelta()
    interval = min(max(timeout / 10, HEARTBEAT_INTERVAL), _LONGEST_HEARTBEAT_INTERVAL)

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
