"""Runs undos with checks: beforehand that the effect belongs to the call, and afterwards that it is gone."""

import asyncio
import hashlib
import os
import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from pydantic import BaseModel
from temporalio import activity

from countermand.saga.model.activity_inputs import UndoOutput
from countermand.saga.model.errors import ToolRefused, ToolUnavailable
from countermand.saga.model.pending import StillPending
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import ProbeAnswer, Probed, StepContext, Undone

_Undo = Callable[[StepContext, BaseModel, BaseModel | None], Awaitable[Undone]]

_NEVER_LANDED = Undone(effective=False, detail="the call never landed")
_STILL_PENDING = "the call is still pending at its provider"

_FIRST_PAUSE = 0.1
"""Seconds between looks at an effect that is undone, but still visible."""

_PLACES = {
    *("ACCOUNT", "BUCKET", "DATABASE", "DB", "DSN", "ENDPOINT", "ENV", "ENVIRONMENT"),
    *("HOST", "PROFILE", "PROJECT", "REGION", "STAGE", "URI", "URL"),
}
_SECRETS = {"KEY", "PASS", "PASSWORD", "SECRET", "TOKEN"}
_OF_TOOLS = ("CONDA_", "COUNTERMAND_", "PIP_", "UV_", "VIRTUAL_ENV")


async def verified_undo(
    tool: AnyTool,
    undo: Callable[[], Awaitable[Undone]],
    call: StepContext,
    args: BaseModel,
    *,
    answered: bool,
    last_check: bool,
) -> UndoOutput:
    """Run an undo, and ask the tool's probe whether the effect is gone.

    Args:
        tool: The call's tool.
        undo: Runs its undo.
        call: The undo's context.
        args: The call's arguments.
        answered: Whether the call has returned, and so is known to have had its effect.
        last_check: Whether the time has passed in which an effect can be hidden.

    Raises:
        ToolUnavailable: The probe still finds the effect.
    """
    may_be_hidden = (answered or tool.undoes_by_key) and not (tool.fenced or last_check)
    # A probe that lags finds nothing afterwards either. Its failure must not hold up the undo.
    was_visible, patience = None, tool.undo_timeout.total_seconds() / 2
    with suppress(Exception):
        async with asyncio.timeout(patience / 2):
            was_visible = may_be_hidden and await _finds(tool, call, args)
    undone = await undo()
    output = UndoOutput(effective=undone.effective, detail=undone.detail)
    doubtful = output.model_copy(update={"evidence": "doubtful"})
    if not (answered or undone.effective or tool.fenced or last_check):
        # Not repeated now: the next check has a new key for an effect that has arrived meanwhile.
        # A call with a reference is no presumed refusal: its provider has said how it ended, or it gets that check.
        return doubtful if was_visible or (may_be_hidden and tool.probe and call.reference is None) else output
    found, pause = await _finds(tool, call, args), _FIRST_PAUSE
    # Not repeated at once: the provider may only be slow to show that the undo has worked.
    left = min(tool.lag_window.total_seconds(), patience)
    while found and undone.effective and call.attempt == 1 and left > 0:
        await asyncio.sleep(min(pause, left))
        found, left, pause = await _finds(tool, call, args), left - pause, 2 * pause
    if found:
        raise ToolUnavailable("the undo has returned, but the probe still finds the effect")
    cannot_tell = was_visible is None and found is None
    if may_be_hidden and not (undone.effective and (was_visible or cannot_tell)):
        return doubtful
    return output if found is None else output.model_copy(update={"evidence": "verified"})


def restored(undone: Undone, call: StepContext, *, answered: bool, last_check: bool) -> UndoOutput:
    """Judge an undo that has read its object before and after its write, and so needs no probe.

    If it has found nothing of a call that has answered, its read may lag. A second check then follows.
    """
    output = UndoOutput(effective=undone.effective)
    snapshot = call.snapshot
    was_seen = snapshot is not None and snapshot.has_after
    has_changed_nothing = snapshot is not None and was_seen and snapshot.before == snapshot.after
    # The answer to an earlier attempt may have been lost.
    is_repeat = was_seen and call.attempt > 1
    if undone.effective or last_check or has_changed_nothing or is_repeat:
        return output.model_copy(update={"evidence": "verified"})
    return output.model_copy(update={"evidence": "doubtful"}) if answered else output


async def _finds(tool: AnyTool, call: StepContext, args: BaseModel) -> bool | None:
    """Whether the probe finds the effect; None if there is no probe, or it can't tell. Raises in an outage."""
    try:
        probed = tool.probe and await tool.probe(call.model_copy(update={"key": call.step_key}), args)
    except StillPending:
        return True
    except ToolRefused:
        return None
    return None if probed is None or probed.answer is ProbeAnswer.UNKNOWN else probed.answer is ProbeAnswer.LANDED


async def undo_on_evidence(tool: AnyTool, undo: _Undo, call: StepContext, args: BaseModel, *, is_check: bool) -> Undone:
    """Undo a call that has no result, if a key, a reference or the probe identifies the effect.

    An undo by its arguments alone could hit another party's effect.

    Raises:
        ToolRefused: Nothing identifies it.
        ToolUnavailable: The probe can't tell, or the call may still have its effect.
    """
    may_finish_later = call.reference is not None and call.undo_reference is None and not tool.fenced
    if tool.undoes_without_result(call) and not (may_finish_later and tool.probe):
        if is_check and call.undo_reference is None and await _is_pending(tool, call, args):
            # The answer that said so was lost, and the first undo has not stopped it.
            return await _withdraw(tool, undo, call, args)
        return await undo(call, args, None)
    try:
        probed = await _ask(tool, call, args)
    except StillPending as accepted:
        return await _withdraw(tool, undo, call.model_copy(update={"reference": accepted.pending.reference}), args)
    if probed.answer is ProbeAnswer.LANDED:
        undo_found = partial(_undo_finished, tool, undo) if may_finish_later and not is_check else undo
        return await undo_found(call, args, probed.result)
    if may_finish_later and not (probed.failure or is_check):
        # A probe may find a pending call only once it has finished.
        return await _withdraw(tool, undo, call, args)
    return await undo(call, args, None) if tool.undoes_by_key or call.undo_reference else _NEVER_LANDED


async def _withdraw(tool: AnyTool, undo: _Undo, call: StepContext, args: BaseModel) -> Undone:
    """Undo a call that is pending, and check that this has stopped it."""
    if not tool.undoes_without_result(call):
        raise ToolUnavailable(_STILL_PENDING)
    undone = await undo(call, args, None)
    try:
        stopped = (await _ask(tool, call, args)).answer is ProbeAnswer.NOT_LANDED
    except StillPending:
        stopped = False
    if not stopped:
        raise ToolUnavailable(_STILL_PENDING)
    return undone


async def _undo_finished(
    tool: AnyTool, undo: _Undo, call: StepContext, args: BaseModel, result: BaseModel | None
) -> Undone:
    """Undo a call that was pending, and that the probe has now found."""
    if result is not None and not tool.undoes_without_result(call):
        raise ToolUnavailable("the call has just finished, and its saga records that first")
    undone = await undo(call, args, result)
    if not undone.effective:
        # The provider may repeat the answer that it gave to this key while the call was pending.
        raise ToolUnavailable("the probe finds the effect, but the undo does not")
    return undone


async def _is_pending(tool: AnyTool, call: StepContext, args: BaseModel) -> bool:
    try:
        if tool.probe is not None:
            await tool.probe(call.model_copy(update={"key": call.step_key}), args)
    except StillPending:
        return True
    return False


async def _ask(tool: AnyTool, call: StepContext, args: BaseModel) -> Probed[BaseModel]:
    if tool.probe is None:
        raise ToolRefused(
            "not undone, because the call's outcome is unknown and the tool has no probe, so the effect could be "
            "another party's: check it at the provider"
        )
    probed = await tool.probe(call.model_copy(update={"key": call.step_key}), args)
    if probed.answer is ProbeAnswer.UNKNOWN:
        raise ToolUnavailable("the probe can't tell whether the call had its effect")
    return probed


# Keeps one copy of an application from undoing the calls of another, as staging would those of production.
#
# Nothing can prove that two processes reach the same systems. So this only compares what usually tells copies apart,
# and only for an application without a name: a name declares that all its processes are equal.


def read_environment() -> dict[str, str]:
    """Hash the working folder and the variables that name a host, account or the like, without URL passwords."""
    values = {"working folder": str(Path.cwd())}
    for name, value in os.environ.items():
        words = {*name.upper().split("_")}
        if words & _PLACES and not words & _SECRETS and not name.startswith(_OF_TOOLS):
            values[name] = re.sub(r"(?<=://)[^/@]*@|password=[^&; ]*", "", value)
    return {name: hashlib.sha256(os.fsencode(value)).hexdigest()[:8] for name, value in values.items()}


async def check_environment(call: StepContext) -> None:
    """Raise ``ToolUnavailable`` if the process of an undo or probe differs from the one that made the call."""
    if not call.environment or call.queue == activity.info().task_queue:
        return
    here = await asyncio.to_thread(read_environment)
    if differing := [name for name, digest in call.environment if here.get(name, digest) != digest]:
        raise ToolUnavailable(
            f"the call was made with another {differing[0]} than this process has: run the application with the "
            "original value. If the difference does not matter, name the application, as in Countermand(name=...)"
        )
