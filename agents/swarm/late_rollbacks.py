"""Finds the lines of a batch whose rollback finished after the swarm had recorded their end."""

from collections import Counter

from temporalio.client import Client

from countermand.agents.swarm.batch_store import load_lines
from countermand.agents.swarm.ended_attempts import EndedAttempt
from countermand.agents.swarm.line import saga_id
from countermand.agents.swarm.line_results import end_if_closed
from countermand.agents.swarm.state import LateRollback, SwarmState, SwarmStatus
from countermand.agents.swarm.status import read_ended_attempts
from countermand.agents.turn.ending import Ending
from countermand.saga.history.requests import bounded_gather, if_found
from countermand.saga.model.reports import SagaState
from countermand.saga.recovery.sagas import read_state

_UNSETTLED = {Ending.COMPENSATING, Ending.NEEDS_ATTENTION}


async def find_late_rollbacks(client: Client, known: SwarmStatus | SwarmState) -> list[LateRollback]:
    """The lines that ended with residuals, of which nothing remains by now."""
    last = (await read_ended_attempts(client, known)).last()
    unsettled = [attempt for attempt in last.values() if attempt.state in _UNSETTLED]
    lines = await if_found(load_lines(client, known.batch)) if unsettled else None
    if lines is None:
        return []

    async def check(attempt: EndedAttempt) -> LateRollback | None:
        saga = saga_id(known.batch.id, lines[attempt.place], attempt.attempt)
        if await read_state(client, saga) is not SagaState.COMPENSATED:
            return None
        end = await if_found(end_if_closed(client, saga))
        if end is None:
            return None
        return LateRollback(attempt=attempt, returned=Counter(end.taken) - Counter(end.returned))

    return [rollback for rollback in await bounded_gather(check, unsettled) if rollback]


async def up_to_date(client: Client, known: SwarmState) -> SwarmState:
    """The state of a swarm that is not running, with its late rollbacks."""
    return known.after(await find_late_rollbacks(client, known))
