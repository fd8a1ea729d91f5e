"""Shows a run what its call waits for: by an interrupt, or in its ``custom`` stream while the call blocks."""

from contextlib import suppress
from datetime import UTC, datetime, timedelta

from langgraph.config import get_config, get_stream_writer
from langgraph.errors import GraphInterrupt
from langgraph.types import Interrupt

from countermand.application.calls.transaction import Transaction, logger
from countermand.application.engine.waiting import Mode
from countermand.saga.model.reports import PendingStep

_LONGEST_BLOCK = timedelta(hours=1)
_FIRST_PAUSE, _LONGEST_PAUSE = 0.1, 5.0


async def await_pending(transaction: Transaction, pending: PendingStep, mode: Mode, *, resumable: bool) -> None:
    """Wait until a pending step changes.

    Raises:
        GraphInterrupt: The run can be resumed, and its user has to act, or the wait may be long.
    """
    shown = {"pending": pending.model_dump(mode="json")}
    if resumable and (pending.url or pending.deadline - datetime.now(UTC) > _LONGEST_BLOCK):
        await transaction.save(mode)
        # Not by ``interrupt``: this takes no resume value, and so must not count among the task's questions.
        raise GraphInterrupt((Interrupt.from_ns(shown, get_config().get("configurable", {})["checkpoint_ns"]),))
    with suppress(RuntimeError, KeyError):  # Plain code has no stream.
        get_stream_writer()(shown)
    if transaction.remote.start.agent is None:  # The chat or batch of a served graph shows it itself.
        log_pending(pending, transaction.remote.id)
    pause = _FIRST_PAUSE
    while await mode.wait(transaction.engine.submit(transaction.remote.still_awaits(pending, after=pause))):
        transaction.check_open()
        pause = min(1.5 * pause, _LONGEST_PAUSE)


def is_for_pending(interrupt: Interrupt) -> bool:
    """Whether ``await_pending`` has raised an interrupt."""
    match interrupt.value:
        case {"pending": {"key": str(), "step_no": int()}}:
            return True
        case _:
            return False


def log_pending(pending: PendingStep, saga_id: str) -> None:
    """Say why a call blocks; without its URL, since whoever has that can act in the user's place."""
    logger.warning("%s: see 'countermand saga show %s'", pending.model_copy(update={"url": None}), saga_id)
