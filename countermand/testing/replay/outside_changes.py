"""Finds what has changed a conversation besides its recorded runs. A replay can't repeat that, so it is not bundled.

Say an operator corrects an address with ``update_state`` between two messages. A replay would send both messages, book
to the old address, and blame the graph for the difference.
"""

from collections.abc import AsyncIterator, Iterator, Sequence
from itertools import pairwise

from temporalio.api.history.v1 import HistoryEvent
from temporalio.client import Client

from countermand.agents.langgraph.transaction.run_recorder import RecordedRun
from countermand.saga.history.load import load
from countermand.saga.history.temporal_queries import if_found
from countermand.saga.model.reports import CauseKind, RollbackCause
from countermand.saga.policy.approvals import APPROVAL_TIMER
from countermand.saga.recovery.saga_reader import read_saga
from countermand.tools.builtin.toolset import revoke_transaction

_FROM_OUTSIDE = {CauseKind.CANCELLED, CauseKind.EXPIRED, CauseKind.TERMINATED, CauseKind.RESTORED}


async def outside_changes(client: Client, runs: Sequence[RecordedRun]) -> AsyncIterator[str]:
    """Say what has happened to a conversation that none of its runs has done."""
    for change in _changes_of_thread(runs):
        yield change
    for saga_id in dict.fromkeys(run.saga for run in runs if run.saga):
        history = await if_found(client.get_workflow_handle(saga_id).fetch_history())
        if history is None:
            # A served turn has an id even if it never starts a saga.
            continue
        cause = (await read_saga(client, saga_id)).cause
        if await _has_expired_approval(client, history.events):
            yield f"an approval of saga {saga_id} has expired"
        if cause and _is_from_outside(cause, history.events):
            yield f"saga {saga_id} was ended from outside ({cause.message})"
        if await _was_revoked_meanwhile(client, saga_id, runs):
            yield f"saga {saga_id} was revoked before a later message"


def _changes_of_thread(runs: Sequence[RecordedRun]) -> Iterator[str]:
    yield from (f"turn {run.turn} {run.outside_change}" for run in runs if run.outside_change)
    for earlier, run in pairwise(runs):
        # The earlier run has written its checkpoints by its own clock, so the two times are comparable.
        if earlier.ended and run.thread_changed and run.thread_changed > earlier.ended:
            yield "its thread was changed between two runs, as by update_state or by a run that is not recorded"
        if run.turn and int(run.turn[1:]) > int(earlier.turn[1:] or 0) + 1:
            yield f"the turn before {run.turn} is not recorded"


async def _has_expired_approval(client: Client, events: Sequence[HistoryEvent]) -> bool:
    fired = {event.timer_fired_event_attributes.started_event_id for event in events}
    summaries = [
        event.user_metadata.summary
        for event in events
        if event.event_id in fired and event.user_metadata.HasField("summary")
    ]
    return APPROVAL_TIMER in await client.data_converter.decode(summaries)


def _is_from_outside(cause: RollbackCause, events: Sequence[HistoryEvent]) -> bool:
    updates = {
        event.workflow_execution_update_accepted_event_attributes.accepted_request.input.name for event in events
    }
    # A run that leaves its calls uncommitted says so. Otherwise its process has died, or its pause has run out.
    return cause.kind in _FROM_OUTSIDE or (cause.kind is CauseKind.NOT_COMMITTED and "countermand.end" not in updates)


async def _was_revoked_meanwhile(client: Client, saga_id: str, runs: Sequence[RecordedRun]) -> bool:
    """A revocation after the last run has changed none, and one that the agent has made is a part of its run."""
    last = runs[-1]
    if last.saga == saga_id or any(revoke_transaction.name in run.effects for run in runs):
        return False
    ledger = await load(client, saga_id)
    revoked = ledger.saga.updated if ledger and ledger.saga.is_revoked else None
    return bool(revoked and last.ended and revoked < last.ended)
