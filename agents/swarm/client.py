"""The client's side of a swarm: start, resume, watch, pause and cancel it.

People run the same file again after a crash, or after correcting some lines, and no line may take effect twice. So what
``start`` does depends on what Temporal knows of the batch, which this module calls ``known``:

- Nothing: the batch is new.
- A ``SwarmStatus``: its swarm is running or paused, and is left to continue.
- A ``SwarmState``: its swarm has ended, and a new one continues from that state. If the swarm was terminated, this is
  the state with which its last run began, so more lines may have run than it shows.

A line is *placed*, like an order, if its effects may remain. A swarm is *stopped* if it has paused itself after too
many failures. A *late rollback* is one that has finished after the swarm recorded its line's end; ``up_to_date`` adds
those to a state, so that their lines can run again.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Sequence
from contextlib import suppress
from itertools import count

from temporalio.client import Client, WorkflowFailureError, WorkflowQueryFailedError
from temporalio.common import Priority
from temporalio.exceptions import WorkflowAlreadyStartedError
from temporalio.service import RPCError, RPCStatusCode

from countermand.agents.swarm.amendments import Amendment, amend
from countermand.agents.swarm.batch_file import MAX_LINES, BadLine
from countermand.agents.swarm.lines import (
    BatchRef,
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
    request = digest([application, principal.tenant, principal.user, check_key(key)])
    batch_id = f"batch-{request[-32:]}"
    began = await read_start_state(client, batch_id)
    # A reference has the digests of the batch's pages, so it differs if any line does.
    if began is not None and began.batch != split_into_pages(batch_id, lines).ref:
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
        # The first read returns None for a terminated swarm too, which the second one finds.
        known = await read_swarm_with_retries(client, batch_id) or await read_start_state(client, batch_id)

        if isinstance(known, SwarmStatus):
            amendment = await _amendment(client, known, lines)
            if await _end_to_amend(client, known, amendment):
                # The swarm has ended now, so the next round amends its final state.
                continue
            await _continue_running(client, known, amendment, task_queue=task_queue)
            return True

        if known is None:
            ref, pages = split_into_pages(batch_id, lines)
            state = settings.model_copy(update={"batch": ref})
        else:
            amendment = await _amendment(client, known, lines)
            ref, pages = split_into_pages(batch_id, amendment.lines)
            state = await _state_to_continue(client, known, amendment, settings, ref)
            if state is None:
                return False

        await store_pages(client, pages, task_queue=task_queue)
        # If another client has started or resumed the batch meanwhile, ``state`` is out of date, and the loop repeats.
        is_unchanged = run == await newest_run(client, batch_id)
        if is_unchanged and await _start(client, state, task_queue=task_queue):
            return True


async def _state_to_continue(
    client: Client, known: SwarmState, amendment: Amendment, settings: SwarmState, ref: BatchRef
) -> SwarmState | None:
    """Return the state with which a new swarm continues one that has ended; None if no line is left to run.

    Raises:
        AlreadyPlaced: See ``start``.
    """
    known = await _with_unrecorded_ends(client, known, amendment)
    known = await up_to_date(client, known)
    last = known.ended.last()
    if refused := amendment.refused(ref.id, last):
        raise AlreadyPlaced(refused)

    if amendment.changes(last, known.withdrawn):
        return amendment.state(known, settings, ref)
    if not known.waiting:
        return None
    return known.resumed(retry=False)


async def _continue_running(client: Client, known: SwarmStatus, amendment: Amendment, *, task_queue: str) -> None:
    """Let a swarm whose batch is run again continue, unless an operator has paused it."""
    # The swarm may have been paused for longer than the namespace keeps pages.
    await store_pages(client, split_into_pages(known.batch.id, amendment.lines).pages, task_queue=task_queue)
    if known.stopped:
        # The swarm may have ended since its status was read.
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
    while isinstance(known, SwarmStatus):
        if await _resume_running(client, known, retry=retry):
            return True
        # The swarm has ended since its status was read.
        known = await read_swarm_with_retries(client, batch_id)
    if known is None:
        raise NoSuchSwarm(batch_id)

    known = await up_to_date(client, known)
    state = known.resumed(retry=retry)
    if not state.waiting:
        return False
    # If another client has just resumed the swarm, this starts nothing, and that swarm runs the lines.
    await _start(client, state, task_queue=task_queue)
    return True


async def _resume_running(client: Client, known: SwarmStatus, *, retry: bool) -> bool:
    """Resume a swarm that was running when its status was read. Returns False if it has ended since."""
    if retry:
        # The lines whose rollback has finished only lately are tried again too.
        failed = sum(lines for state, lines in known.states.items() if not state.placed)
        rolled_back_late = await _report_late_rollbacks(client, known)
        _check_attempts(known.batch.id, known.attempts + failed + rolled_back_late)

    request = handle_of(client, known.batch.id).signal(Swarm.retry if retry else Swarm.resume, "by an operator")
    try:
        await _while_running(known.batch.id, request)
    except NoSuchSwarm:
        return False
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
    if isinstance(known, SwarmStatus):
        return known
    return status_of(await up_to_date(client, known))


async def watch(client: Client, batch_id: str) -> AsyncGenerator[tuple[SwarmStatus, tuple[EndedAttempt, ...]]]:
    """Yield the status and the attempts that ended since the last one, until the swarm ends or has paused itself.

    Raises:
        NoSuchSwarm: There is none, or it was terminated.
    """
    seen = 0
    while True:
        try:
            known, ended = await _read_progress(client, batch_id, seen)
        except (SwarmUnresponsive, RPCError, WorkflowQueryFailedError):
            # No worker is available, or the swarm is continuing as new.
            await asyncio.sleep(POLL_INTERVAL.total_seconds())
            continue
        seen += len(ended)

        if isinstance(known, SwarmState):
            yield status_of(known), ended
            return
        yield known, ended
        has_come_to_rest = known.stopped and not known.running
        # A query returns a limited number of attempts, so the last ones may need further rounds.
        has_yielded_all = seen >= known.attempts
        if has_come_to_rest and has_yielded_all:
            return

        # Each query is a task for the swarm's busy worker, so this pauses for a second. Waiting for the result ends
        # the pause early if the swarm ends; the next round reads how it has ended.
        with suppress(TimeoutError, WorkflowFailureError, RPCError):
            await asyncio.wait_for(handle_of(client, batch_id).result(), 1)


async def _read_progress(
    client: Client, batch_id: str, seen: int
) -> tuple[SwarmStatus | SwarmState, tuple[EndedAttempt, ...]]:
    """Read a swarm, and the attempts that have ended after the first ``seen``."""
    known = await read_swarm(client, batch_id)
    if known is None:
        raise NoSuchSwarm(batch_id)
    if isinstance(known, SwarmStatus):
        return known, await handle_of(client, batch_id).query(Swarm.ended, seen, rpc_timeout=QUERY_TIMEOUT)
    if not seen:
        # Say ``watch`` has already yielded a line as ``compensating``. Its last status must not count that line as
        # ``compensated``, so late rollbacks are added only if it has yielded no attempt yet.
        known = await up_to_date(client, known)
    return known, known.ended.part(seen)


async def _report_late_rollbacks(client: Client, known: SwarmStatus) -> int:
    """Signal a running swarm which lines finished rolling back after they ended, and return how many did."""
    rollbacks = await find_late_rollbacks(client, known)
    handle = handle_of(client, known.batch.id)
    # They are sent in parts, because a signal's payload is limited.
    for first in range(0, len(rollbacks), ENDED_PER_QUERY):
        # If the swarm has ended meanwhile, ``up_to_date`` adds them to its final state.
        await if_found(handle.signal(Swarm.rolled_back, rollbacks[first : first + ENDED_PER_QUERY]))
    return len(rollbacks)


async def _amendment(client: Client, known: SwarmStatus | SwarmState, lines: Sequence[Line]) -> Amendment:
    """Compare a known batch with a file's lines. Raises ``SwarmConflict`` if they can't be combined."""
    ref = split_into_pages(known.batch.id, lines).ref
    # Equal references mean equal lines. So the original file still works after the stored pages have expired.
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

    A swarm's lines are part of its start input, so other lines need a new swarm.

    Raises:
        SwarmConflict: The file changes the lines, but the swarm is running.
        AlreadyPlaced: See ``start``.
    """
    # A line that has been rolled back since its end may be corrected, so the swarm must first learn of that.
    await _report_late_rollbacks(client, known)
    attempts = await read_ended_attempts(client, known)
    last = attempts.last()
    if refused := amendment.refused(known.batch.id, last):
        raise AlreadyPlaced(refused)
    if not amendment.changes(last, known.withdrawn):
        return False

    # A cancel rolls back the running lines, so it is harmless only if none runs and none can start.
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

    Say a line committed during the swarm's last run, whose progress is lost, and the file now changes that line's text.
    Only its saga shows that the change must be refused. The sagas of all other lines are found by their ids when the
    swarm is resumed.

    Raises:
        SwarmConflict: Such a saga is still running.
    """
    ended = EndedAttempts()
    ended.extend(known.ended)
    last_numbers = ended.last_numbers()
    taken = Counter(known.taken)
    returned = Counter(known.returned)
    for place in sorted({*amendment.withdrawn(ended.last()), *amendment.corrected}):
        line = amendment.lines[place]
        # Attempts are numbered without gaps, so the first id without a saga ends the search.
        for number in count(last_numbers.get(place, 0) + 1):
            end = await _end_of(client, line, saga_id(known.batch.id, line, number))
            if end is None:
                break
            ended.extend([EndedAttempt(place, number, end.state)])
            taken.update(end.taken)
            returned.update(end.returned)

    newly_ended = {attempt.place for attempt in ended.part(len(known.ended))}
    if not newly_ended:
        return known
    # These lines have ended: resuming the swarm must not start them as lines that never ran. ``next`` can't skip
    # single lines, so all that are left are listed in ``again``.
    waiting = dict.fromkeys((*known.again, *range(known.next, known.batch.lines)))
    return known.model_copy(
        update={
            "next": known.batch.lines,
            "again": tuple(place for place in waiting if place not in newly_ended),
            "ended": ended,
            "taken": dict(taken),
            "returned": dict(returned),
        }
    )


async def _end_of(client: Client, line: Line, saga: str) -> LineEnd | None:
    """Return how a line's saga ended; None if there is no such saga. Raises ``SwarmConflict`` while it runs."""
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
    """Refuse a run after which the swarm's state could be too large for a payload."""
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
    """Await a request to a swarm's workflow. Raises ``NoSuchSwarm`` if that workflow is not running."""
    try:
        await request
    except RPCError as error:
        if error.status is not RPCStatusCode.NOT_FOUND:
            raise
        raise NoSuchSwarm(batch_id, f"is not running: see 'countermand swarm report {batch_id}'") from error
