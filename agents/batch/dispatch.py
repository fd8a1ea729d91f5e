"""The activity by which a batch's workflow records the lines that have ended, and gets those that are to run.

A line is marked as running before its saga is started. So if the activity's result is lost, or a new workflow takes
over, the next call finds a running line that the workflow does not follow, and returns it again.
"""

from datetime import timedelta
from operator import not_

from pydantic import Field
from temporalio import activity

from countermand.agents.batch.control import cancel_sagas
from countermand.agents.batch.lines import BatchLine
from countermand.agents.batch.outcomes import LineOutcome
from countermand.agents.batch.snapshot import ObservedLine, observe
from countermand.agents.batch.state import BatchItem, BatchSettings, ItemChange
from countermand.agents.batch.store import IS_RUNNING, load_batch, retried_on_conflict
from countermand.agents.chat.line_waits import BatchLineWait
from countermand.agents.chat.turn_io import TurnInput
from countermand.saga.audit.database import JobItemRow
from countermand.saga.history.temporal_queries import bounded_gather
from countermand.saga.model.ids import REQUEST, STARTED_BY
from countermand.saga.model.local_activities import attempt_timeout
from countermand.saga.model.types import BACKGROUND_RECOVERY_TIMEOUT, FrozenModel, Principal

DISPATCH = "dispatch_lines"

_LINES_AT_ONCE = 16
"""A line may have 64 KB, and the activity's result 2 MB."""


class DispatchRequest(FrozenModel):
    """What a batch's workflow knows.

    Attributes:
        batch: The batch's id.
        followed: The sagas whose ends the workflow waits for. Temporal has started all of them.
        waiting: How many of them wait without a slot, as for an approval.
        ended: The outcomes since the last request, by their sagas.
        after_command: Whether a command may have cancelled lines since the last request.
        quota_error: The model provider's error, if all lines that have a slot wait for its quota.
    """

    batch: str
    followed: list[str]
    waiting: int
    ended: dict[str, LineOutcome]
    after_command: bool
    quota_error: str = Field(default="", exclude_if=not_)


class DispatchedLine(FrozenModel):
    """A saga that the workflow has to follow, and to start first if it has a ``turn``."""

    saga: str
    turn: TurnInput | None = None
    memo: dict[str, str | Principal] = {}  # noqa: RUF012 - pydantic copies it
    wait: BatchLineWait | None = None


class DispatchResponse(FrozenModel):
    """The lines to run, whether to ask for more at once, and the settings that the workflow needs."""

    lines: list[DispatchedLine]
    has_more: bool
    lines_per_run: int
    heartbeat_timeout: timedelta


@activity.defn(name=DISPATCH)
@attempt_timeout(timedelta(minutes=1))
@retried_on_conflict
async def dispatch_lines(request: DispatchRequest) -> DispatchResponse:
    """Record the lines that have ended, and fill the free slots. This is idempotent."""
    client = activity.client()
    if request.after_command:
        # The command could not cancel the sagas that the workflow was just starting.
        await cancel_sagas(client, (await load_batch(client, request.batch, IS_RUNNING)).items)
    if request.quota_error and not (batch := await load_batch(client, request.batch)).state.is_interrupted:
        # As after an operator's pause, a command then does not wait for these lines.
        await batch.save(command=lambda state: state.interrupted(request.quota_error))

    async def catch_up(item: BatchItem) -> ObservedLine:
        if outcome := request.ended.get(item.saga):
            return ObservedLine(item.ended(outcome))
        line = await observe(client, item)
        is_cancelled_before_start = line.item.cancel_reason and not line.is_open
        return ObservedLine(item.unstarted()) if is_cancelled_before_start else line

    limit = len(request.ended) + _LINES_AT_ONCE
    batch = await load_batch(client, request.batch, IS_RUNNING & JobItemRow.saga.not_in(request.followed), limit=limit)
    observed = await bounded_gather(catch_up, batch.items)
    ended = batch.changes(line.item for line in observed)
    lines = [line for line in observed if line.item.is_running][:_LINES_AT_ONCE]
    # Lines that are taken over may turn out to wait, or be queued again. The next call then uses their slots.
    takes_over = any(item.saga not in request.ended for item in batch.items)

    slots = min(batch.state.after(ended).free_slots(request.waiting), _LINES_AT_ONCE - len(lines))
    if any(change.new.is_requeued for change in ended):
        # Its row is not queued yet, so a later line of its user would pass it.
        slots = 0
    queued = await batch.next_queued(slots, {change.new.position for change in ended})
    started = [ItemChange(item, item.started(batch.state.generation)) for item in queued]
    if changes := ended + started:
        await batch.save(changes)

    lines += [ObservedLine(change.new) for change in started]
    settings = batch.state.settings
    return DispatchResponse(
        lines=[_dispatched(line, settings) for line in lines],
        has_more=takes_over or len(lines) == _LINES_AT_ONCE,
        # Taking a line over costs more than starting it, so a run ends more lines than it passes on.
        lines_per_run=max(settings.lines_per_run, 2 * settings.concurrency),
        heartbeat_timeout=settings.heartbeat_timeout,
    )


def _dispatched(line: ObservedLine, settings: BatchSettings) -> DispatchedLine:
    item = line.item
    if line.is_open:
        return DispatchedLine(saga=item.saga, wait=line.wait)
    memo: dict[str, str | Principal] = {REQUEST: item.request}
    if item.line.user:
        memo[STARTED_BY] = settings.principal
    return DispatchedLine(saga=item.saga, turn=_turn_for(item.line, settings), memo=memo)


def _turn_for(line: BatchLine, settings: BatchSettings) -> TurnInput:
    options = settings.options
    limits = {
        "recovery_timeout": BACKGROUND_RECOVERY_TIMEOUT
        if options.recovery_timeout is None
        else options.recovery_timeout,
        "max_attempts": line.max_attempts or options.max_attempts,
    }
    return TurnInput(
        text=line.text,
        model=line.model or settings.model,
        graph=settings.graph,
        # Nobody can answer a question: a line of a batch is confirmed in advance.
        confirmed=True,
        principal=line.principal_in(settings.principal),
        configurable=line.configurable,
        context_values=line.context,
        heartbeat_timeout=settings.heartbeat_timeout,
        options=options.model_copy(update=limits),
    )
