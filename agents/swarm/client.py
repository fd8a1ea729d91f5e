"""The client's side of a swarm: start, resume, watch, pause and cancel it."""

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Sequence
from contextlib import suppress

from temporalio.client import Client, WorkflowFailureError, WorkflowQueryFailedError
from temporalio.common import Priority
from temporalio.exceptions import WorkflowAlreadyStartedError
from temporalio.service import RPCError, RPCStatusCode

from countermand.agents.swarm.amendments import Amendment, amend
from countermand.agents.swarm.batch_file import MAX_LINES, BadLine
from countermand.agents.swarm.lines import (
    Line,
    LineEnd,
    end_if_closed,
    load_lines,
    saga_id,
    split_into_pages,
    store_pages,
)
from countermand.agents.swarm.report import (
    FILE_MEMO,
    POLL_INTERVAL,
    QUERY_TIMEOUT,
    NoSuchSwarm,
    SwarmUnresponsive,
    find_late_rollbacks,
    handle_of,
    newest_run,
    read_ended_attempts,
    read_start_state,
    read_swarm,
    read_swarm_with_retries,
    up_to_date,
)
from countermand.agents.swarm.state import MAX_ATTEMPTS, EndedAttempt, EndedAttempts, SwarmState, SwarmStatus, status_of
from countermand.agents.swarm.workflow import ENDED_PER_QUERY, Swarm
from countermand.saga.audit.entries import digest
from countermand.saga.history.requests import if_found, owned_by
from countermand.saga.history.restored import was_stopped
from countermand.saga.history.runs import describe_workflow
from countermand.saga.model.errors import CountermandError, IdempotencyError
from countermand.saga.model.ids import RESERVED, SWARM, SWARM_QUEUE
from countermand.saga.model.types import Principal
from countermand.saga.requests import check_key


class SwarmConflict(CountermandError):
    """The batch's id is reserved, or the batch can't be run with these lines now."""


class AlreadyPlaced(SwarmConflict):
    """A corrected file changes lines that may already have effects; ``refused`` lists them."""

    def __init__(self, refused: tuple[BadLine, ...]) -> None:
        super().__init__("; ".join(f"line {line.number}: {line.reason}" for line in refused))
        self.refused = refused


def queue_of_swarms(task_queue: str) -> str:
    """The task queue for swarms, which a worker serves in addition to its own, with separate slots."""
    return f"{task_queue}{SWARM_QUEUE}"


def check_batch_id(batch_id: str) -> None:
    """Refuse an id whose sagas would have the ids of Countermand's other workflows.

    Raises:
        SwarmConflict: The id is reserved.
    """
    if batch_id in RESERVED:
        raise SwarmConflict(
            f"batch id {batch_id!r} is reserved, as are {', '.join(sorted(RESERVED - {batch_id}))}: choose another one"
        )


async def batch_of_request(
    client: Client, key: str, lines: Sequence[Line], *, application: str, principal: Principal
) -> str:
    """Return the batch id for an idempotency key. Unlike a named batch, such a batch can't be corrected.

    Raises:
        IdempotencyError: The key was used for other lines.
    """
    batch_id = f"batch-{digest([application, principal.tenant, principal.user, check_key(key)])[-32:]}"
    began = await read_start_state(client, batch_id)
    if began is not None and began.batch != split_into_pages(batch_id, lines)[0]:
        raise IdempotencyError(key)
    return batch_id


async def start(client: Client, batch_id: str, lines: Sequence[Line], settings: SwarmState, *, task_queue: str) -> bool:
    """Run a batch, or resume it; no line takes effect twice. Returns whether any line was left to run.

    If the batch is known, this runs only the lines that ``lines`` corrects or adds, and those that never ended.

    Args:
        client: Connected with ``CountermandPlugin``.
        batch_id: The batch's id, with which the ids of its sagas begin.
        lines: At least one.
        settings: The swarm's model, concurrency and so on; a batch that is only resumed keeps its earlier settings.
        task_queue: The task queue of the swarm and its sagas; see ``queue_of_swarms``.

    Raises:
        SwarmConflict: The batch is running with other lines, or would have too many.
        AlreadyPlaced: Corrected lines already had their effects.
    """
    if await was_stopped(client, await describe_workflow(client, f"{SWARM}{batch_id}")):
        raise SwarmConflict(
            f"batch {batch_id!r} was running in a backup that was restored, so any of its lines may have run: find "
            "them with 'countermand saga reconcile', and run the others as another --batch"
        )
    while True:
        run = await newest_run(client, batch_id)
        known = await read_swarm_with_retries(client, batch_id) or await read_start_state(client, batch_id)
        if known is None:
            ref, pages = split_into_pages(batch_id, lines)
            state = settings.model_copy(update={"batch": ref})
        elif isinstance(known, SwarmStatus):
            amendment = await _amendment(client, known, lines)
            if await _end_to_amend(client, known, amendment):
                continue
            await _continue_running(client, known, amendment, task_queue=task_queue)
            return True
        else:
            amendment = await _amendment(client, known, lines)
            ref, pages = split_into_pages(batch_id, amendment.lines)
            known = await up_to_date(client, await _with_unrecorded_ends(client, known, amendment))
            last = known.ended.last()
            if refused := amendment.refused(batch_id, last):
                raise AlreadyPlaced(refused)
            if amendment.changes(last, known.withdrawn):
                state = amendment.state(known, settings, ref)
            elif not known.waiting:
                return False
            else:
                state = known.resumed(retry=False)
        await store_pages(client, pages, task_queue=task_queue)
        # If another client has resumed the batch meanwhile, what was read is out of date.
        if run == await newest_run(client, batch_id) and await _start(client, state, task_queue=task_queue):
            return True


async def _continue_running(client: Client, known: SwarmStatus, amendment: Amendment, *, task_queue: str) -> None:
    """Let a swarm whose batch is run again continue, unless an operator has paused it."""
    # The swarm may have been paused for longer than the namespace keeps pages.
    await store_pages(client, split_into_pages(known.batch.id, amendment.lines)[1], task_queue=task_queue)
    if known.stopped:
        await if_found(handle_of(client, known.batch.id).signal(Swarm.resume, "it was run again"))


async def resume(client: Client, batch_id: str, *, retry: bool, task_queue: str) -> bool:
    """Resume a swarm that was paused or cancelled. Returns whether any line was left to run.

    Args:
        client: Connected with ``CountermandPlugin``.
        batch_id: The batch.
        retry: Whether to try the failed lines again.
        task_queue: The task queue, if the swarm's workflow has to be started again.

    Raises:
        NoSuchSwarm: There is none, or it was terminated.
        SwarmConflict: There would be too many attempts at its lines.
    """
    known = await read_swarm_with_retries(client, batch_id)
    if known is None:
        raise NoSuchSwarm(batch_id)
    if isinstance(known, SwarmStatus):
        if retry:
            failed = sum(lines for state, lines in known.states.items() if not state.placed)
            _check_attempts(batch_id, known.attempts + failed + await _report_late_rollbacks(client, known))
        await handle_of(client, batch_id).signal(Swarm.retry if retry else Swarm.resume, "by an operator")
        return True
    state = (await up_to_date(client, known)).resumed(retry=retry)
    if not state.waiting:
        return False
    await _start(client, state, task_queue=task_queue)
    return True


async def pause(client: Client, batch_id: str) -> None:
    """Start no more lines; running lines continue.

    Raises:
        NoSuchSwarm: The swarm is not running.
    """
    await _while_running(batch_id, handle_of(client, batch_id).signal(Swarm.pause, "by an operator"))


async def cancel(client: Client, batch_id: str, reason: str) -> None:
    """Cancel every running saga, and start no more.

    Raises:
        NoSuchSwarm: The swarm is not running.
    """
    await _while_running(batch_id, handle_of(client, batch_id).cancel(reason=reason))


async def status(client: Client, batch_id: str) -> SwarmStatus:
    """The status of a swarm, whether it is running or has ended.

    Raises:
        NoSuchSwarm: There is none, or it was terminated.
    """
    known = await read_swarm(client, batch_id)
    if known is None:
        raise NoSuchSwarm(batch_id)
    return status_of(await up_to_date(client, known)) if isinstance(known, SwarmState) else known


async def watch(client: Client, batch_id: str) -> AsyncGenerator[tuple[SwarmStatus, tuple[EndedAttempt, ...]]]:
    """Yield the status and the attempts that ended since the last one, until the swarm ends or has paused itself.

    Raises:
        NoSuchSwarm: There is none, or it was terminated.
    """
    handle = handle_of(client, batch_id)
    seen = 0
    while True:
        try:
            known = await read_swarm(client, batch_id)
            if isinstance(known, SwarmStatus):
                ended = await handle.query(Swarm.ended, seen, rpc_timeout=QUERY_TIMEOUT)
            else:
                # Attempts that were yielded before must agree with the last status.
                known = await up_to_date(client, known) if known and not seen else known
                ended = known.ended.part(seen) if known else ()
        except (SwarmUnresponsive, RPCError, WorkflowQueryFailedError):
            # No worker is available, or the swarm is continuing as new.
            await asyncio.sleep(POLL_INTERVAL.total_seconds())
            continue
        if known is None:
            raise NoSuchSwarm(batch_id)
        seen += len(ended)
        now = status_of(known) if isinstance(known, SwarmState) else known
        yield now, ended
        if isinstance(known, SwarmState) or (now.stopped and not now.running and seen >= now.attempts):
            return
        # Each query is a task for the swarm's busy worker, so ask once a second, and as soon as the swarm has ended.
        with suppress(TimeoutError, WorkflowFailureError, RPCError):
            await asyncio.wait_for(handle.result(), 1)


async def _report_late_rollbacks(client: Client, known: SwarmStatus) -> int:
    """Signal a running swarm which lines finished rolling back after they ended, and return how many did."""
    rollbacks, handle = await find_late_rollbacks(client, known), handle_of(client, known.batch.id)
    for first in range(0, len(rollbacks), ENDED_PER_QUERY):
        await handle.signal(Swarm.rolled_back, rollbacks[first : first + ENDED_PER_QUERY])
    return len(rollbacks)


async def _amendment(client: Client, known: SwarmStatus | SwarmState, lines: Sequence[Line]) -> Amendment:
    ref, _ = split_into_pages(known.batch.id, lines)
    before = lines if ref == known.batch else await if_found(load_lines(client, known.batch))
    if before is None:
        raise SwarmConflict(
            f"the lines of batch {ref.id!r} are no longer stored: run the original file, or choose another --batch"
        )
    amendment = amend(before, lines)
    if len(amendment.lines) > MAX_LINES:
        raise SwarmConflict(
            f"batch {ref.id!r} would have {len(amendment.lines):,} lines, but the limit is {MAX_LINES:,}: "
            "choose another --batch"
        )
    return amendment


async def _end_to_amend(client: Client, known: SwarmStatus, amendment: Amendment) -> bool:
    """Cancel a paused swarm if the file changes its lines, and return whether it was cancelled.

    Raises:
        SwarmConflict: The file changes the lines, but the swarm is running.
        AlreadyPlaced: See ``start``.
    """
    await _report_late_rollbacks(client, known)
    last = (await read_ended_attempts(client, known)).last()
    if refused := amendment.refused(known.batch.id, last):
        raise AlreadyPlaced(refused)
    if not amendment.changes(last, known.withdrawn):
        return False
    if known.running or not known.paused:
        name = known.batch.id
        raise SwarmConflict(
            f"batch {name!r} is running with other lines: run the file again when it has ended "
            f"('countermand swarm status {name}'), or cancel it first ('countermand swarm cancel {name}')"
        )
    await cancel(client, known.batch.id, "its file was corrected")
    await handle_of(client, known.batch.id).result()
    return True


async def _with_unrecorded_ends(client: Client, known: SwarmState, amendment: Amendment) -> SwarmState:
    """Return a terminated swarm's state, adding the outcomes it missed for lines now corrected or withdrawn.

    The sagas of all other lines are found by their ids when the swarm is resumed.

    Raises:
        SwarmConflict: Such a saga is still running.
    """
    ended = EndedAttempts()
    ended.extend(known.ended)
    attempts = Counter(ended.last_numbers())
    taken, returned = Counter(known.taken), Counter(known.returned)
    for place in sorted({*amendment.withdrawn(ended.last()), *amendment.corrected}):
        line = amendment.lines[place]
        while end := await _end_of(client, line, saga_id(known.batch.id, line, attempts[place] + 1)):
            attempts[place] += 1
            ended.extend([EndedAttempt(place, attempts[place], end.state)])
            taken.update(end.taken)
            returned.update(end.returned)
    ended_places = {attempt.place for attempt in ended.part(len(known.ended))}
    if not ended_places:
        return known
    # These lines have ended: resuming the swarm must not start them as lines that never ran.
    waiting = dict.fromkeys((*known.again, *range(known.next, known.batch.lines)))
    return known.model_copy(
        update={
            "next": known.batch.lines,
            "again": tuple(place for place in waiting if place not in ended_places),
            "ended": ended,
            "taken": dict(taken),
            "returned": dict(returned),
        }
    )


async def _end_of(client: Client, line: Line, saga: str) -> LineEnd | None:
    """How a line's saga ended; None if there is no such saga."""
    try:
        end = await end_if_closed(client, saga)
    except RPCError as error:
        if error.status is not RPCStatusCode.NOT_FOUND:
            raise
        return None
    if end is None:
        raise SwarmConflict(f"line {line.number}: saga {saga} is still running: run the file again when it has ended")
    return end


def _check_attempts(batch_id: str, attempts: int) -> None:
    if attempts > MAX_ATTEMPTS:
        raise SwarmConflict(
            f"batch {batch_id!r} would have {attempts:,} attempts at its lines, but the limit is {MAX_ATTEMPTS:,}: "
            "run the lines that are left as another batch"
        )


async def _start(client: Client, state: SwarmState, *, task_queue: str) -> bool:
    """Start the swarm's workflow; returns False if it is already running."""
    _check_attempts(state.batch.id, len(state.ended) + state.waiting)
    try:
        await client.start_workflow(
            Swarm.run,
            state,
            id=f"{SWARM}{state.batch.id}",
            task_queue=task_queue,
            search_attributes=owned_by(state.options, state.principal),
            memo={FILE_MEMO: state.file} if state.file else None,
            # Batches share busy workers equally, however long they are.
            priority=Priority(fairness_key=state.batch.id),
        )
    except WorkflowAlreadyStartedError:
        return False
    return True


async def _while_running(batch_id: str, request: Awaitable[None]) -> None:
    try:
        await request
    except RPCError as error:
        if error.status is not RPCStatusCode.NOT_FOUND:
            raise
        raise NoSuchSwarm(batch_id, f"is not running: see 'countermand swarm report {batch_id}'") from error
