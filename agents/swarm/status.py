"""Reading the progress of a swarm: while it runs, after it has ended, and after it was terminated."""

import asyncio
from datetime import timedelta

from temporalio.client import Client, WorkflowExecutionStatus, WorkflowHandle
from temporalio.service import RPCError, RPCStatusCode

from countermand.agents.swarm.ended_attempts import EndedAttempts
from countermand.agents.swarm.state import SwarmState, SwarmStatus
from countermand.agents.swarm.workflow import Swarm
from countermand.saga.history.ledgers import describe_workflow
from countermand.saga.history.requests import if_found
from countermand.saga.history.start_input import read_start_input
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.workflow_ids import SWARM

FILE_MEMO = "file"
"""The memo of a swarm's workflow that holds the name of the batch's file."""

POLL_INTERVAL = timedelta(milliseconds=300)
"""The time between two queries for the progress of a running swarm."""

MAX_SILENCE = timedelta(seconds=30)
"""How long a client retries while no worker responds for a swarm; running sagas continue meanwhile."""

QUERY_TIMEOUT = timedelta(seconds=10)


class NoSuchSwarm(CountermandError):
    """The batch has no swarm, or none that can do this; its file can start one."""

    def __init__(
        self, batch_id: str, problem: str = "is unknown, or its swarm was terminated: run its file to continue"
    ) -> None:
        super().__init__(f"batch {batch_id!r} {problem}")


class SwarmUnresponsive(CountermandError):
    """No worker responds for the swarm; it continues when one is available."""


def handle_of(client: Client, batch_id: str) -> WorkflowHandle[Swarm, SwarmState]:
    """The swarm's workflow, in its newest run."""
    return client.get_workflow_handle_for(Swarm.run, f"{SWARM}{batch_id}")


async def read_swarm(client: Client, batch_id: str) -> SwarmStatus | SwarmState | None:
    """A running swarm's status, or the final state of one that has completed; None if there is neither.

    Raises:
        SwarmUnresponsive: It is running, but no worker responds for it.
    """
    handle = handle_of(client, batch_id)
    try:
        now = await handle.describe()
        if now.status is WorkflowExecutionStatus.RUNNING:
            return await handle.query(Swarm.status, rpc_timeout=QUERY_TIMEOUT)
        if now.status is WorkflowExecutionStatus.COMPLETED:
            return await handle.result()
    except RPCError as error:
        if error.status is not RPCStatusCode.NOT_FOUND:
            raise SwarmUnresponsive(
                f"no worker responds for batch {batch_id!r}: check that one is running ({error})"
            ) from error
    return None


async def read_swarm_with_retries(client: Client, batch_id: str) -> SwarmStatus | SwarmState | None:
    """As ``read_swarm``, with retries for ``MAX_SILENCE``: the worker may be slow, or about to be replaced."""
    until = asyncio.get_running_loop().time() + MAX_SILENCE.total_seconds()
    while True:
        try:
            return await read_swarm(client, batch_id)
        except SwarmUnresponsive:
            if asyncio.get_running_loop().time() > until:
                raise
        await asyncio.sleep(POLL_INTERVAL.total_seconds())


async def read_ended_attempts(client: Client, known: SwarmStatus | SwarmState) -> EndedAttempts:
    """All attempts of a swarm that have ended."""
    if isinstance(known, SwarmState):
        return known.ended
    handle, ended = handle_of(client, known.batch.id), EndedAttempts()
    while more := await handle.query(Swarm.ended, len(ended), rpc_timeout=QUERY_TIMEOUT):
        ended.extend(more)
    return ended


async def newest_run(client: Client, batch_id: str) -> tuple[str | None, WorkflowExecutionStatus | None] | None:
    """The id and the status of a swarm's newest run, which change if another client resumes it; None without a run."""
    now = await describe_workflow(client, f"{SWARM}{batch_id}")
    return None if now is None else (now.run_id, now.status)


async def read_start_state(client: Client, batch_id: str) -> SwarmState | None:
    """The state that the newest run of a terminated swarm started with; None if there is no run."""
    return await if_found(read_start_input(client, f"{SWARM}{batch_id}", SwarmState))
