"""Erases a user's conversations, batches and sagas from Temporal, Redis and the database."""

import asyncio
from typing import TYPE_CHECKING

from pydantic import BaseModel
from temporalio.api.common.v1 import WorkflowExecution as RunName
from temporalio.api.workflowservice.v1 import DeleteWorkflowExecutionRequest
from temporalio.client import Client, WorkflowExecution, WorkflowExecutionStatus

from countermand.agents.calls.recorder import RECORDING
from countermand.agents.context.attachments import Attachments
from countermand.agents.conversation.client import read_session
from countermand.agents.conversation.state import TurnState
from countermand.agents.conversation.workflow import ChatSession
from countermand.agents.swarm.state import SwarmState
from countermand.cache.connection import Connection, RedisUnavailable
from countermand.cache.context import ContextCache
from countermand.cache.feed import Feed
from countermand.saga.audit.log import Salts
from countermand.saga.history.requests import (
    SAGA_STATE,
    bounded_gather,
    if_found,
    owner_in,
    owner_query,
    read_start_input,
)
from countermand.saga.history.runs import describe_workflow
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.ids import AUDIT, COMPLETION, LATE, saga_id_of, workflow_ids_of
from countermand.saga.model.reports import UNFINISHED
from countermand.saga.model.types import Frozen, Principal
from countermand.saga.records.store import records_of
from countermand.saga.recovery.sagas import read_recorded_saga

if TYPE_CHECKING:
    from countermand.cache.checkpoints import SqlSaver

_SESSION, _SWARM = "ChatSession", "Swarm"

_NO_SAGAS = {"SessionTurn", "RelayedTurn", "StoredData"}
"""The workflows that only pass a message on to its saga."""


class NotErased(CountermandError):
    """The user's data is still needed, or can't be reached; the message says which, and what to do."""


class Erased(Frozen):
    """What was erased."""

    conversations: int
    batches: int
    sagas: int


async def forget(
    client: Client, redis: Connection, salts: Salts, threads: "SqlSaver", *, user: str, tenant: str = "default"
) -> Erased:
    """Erase what is stored about a user. It can be repeated, and continues where an interrupted call has stopped.

    The audit log keeps its entries and stays verifiable. Without their salts, its digests say nothing about the data.
    Temporal deletes in the background, usually within a minute.

    Raises:
        NotErased: A saga or a batch of the user has not ended, or Redis is unavailable.
    """
    owner = Principal(user=user, tenant=tenant)
    runs = [run async for run in client.list_workflows(owner_query(owner))]
    sessions = {run.id for run in runs if run.workflow_type == _SESSION}
    swarms = [run for run in runs if run.workflow_type == _SWARM]
    sagas = {saga_id_of(run.id) for run in runs if run.workflow_type not in {_SESSION, _SWARM}}
    recorded = await records_of(client).ids_of(owner)
    sagas |= recorded
    await _ended_runs(client, owner, sagas | await _turns(client, sessions), swarms)

    # A turn may have begun since that check. None can once the conversations are closed, so check again.
    await bounded_gather(lambda name: if_found(client.get_workflow_handle(name).signal(ChatSession.close)), sessions)
    sagas |= await _turns(client, sessions)
    newest = await _ended_runs(client, owner, sagas, swarms)

    try:
        for session in sessions:
            await ContextCache(redis, tenant=tenant).erase(session)
            await Feed(redis, tenant=tenant).erase(session)
    except RedisUnavailable as error:
        raise NotErased("Redis is unavailable: run the command again when it is back") from error
    await asyncio.to_thread(threads.delete_threads, [*sessions, *sagas, *(RECORDING + saga for saga in sagas)])
    salted = {saga for saga in sagas if await asyncio.to_thread(salts.forget, saga)}
    await records_of(client).erase(owner)
    # The listed runs are last: a repeated call finds everything else through them.
    listed = {(run.id, run.run_id) for run in runs}
    turns = [run for run in newest if run.workflow_type in {"GraphTurn", "RelayedTurn"}]
    await _delete(client, await _pages(client, owner, swarms) | await _files(client, tenant, turns))
    await _delete(client, {(run.id, run.run_id) for run in newest} - listed)
    await _delete(client, listed)
    erased = salted | recorded | (sagas & {run.id for run in newest if run.workflow_type not in _NO_SAGAS})
    return Erased(conversations=len(sessions), batches=len({run.id for run in swarms}), sagas=len(erased))


async def _turns(client: Client, sessions: set[str]) -> set[str]:
    """Return the saga ids of the sessions' turns, even unlisted ones. Raises ``NotErased`` if a turn has not ended."""
    sagas: set[str] = set()
    for session in sessions:
        handle = client.get_workflow_handle(session)
        status = await if_found(handle.query(ChatSession.status))
        if status and status.turns:
            last = status.turns[-1]
            if last.state is not TurnState.ENDED and (await handle.describe()).close_time is None:
                raise _still_open(last.saga_id)
            began = await read_session(client, session)
            kinds = "mts" if began and began.graph.keep_open else "mt"
            sagas |= {f"{session}/{kind}{turn}" for kind in kinds for turn in range(1, last.turn + 1)}
    return sagas


async def _ended_runs(
    client: Client, owner: Principal, sagas: set[str], swarms: list[WorkflowExecution]
) -> list[WorkflowExecution]:
    """The newest runs of the sagas' and the batches' workflows. Raises ``NotErased`` unless all have ended."""
    names = [prefix + name for saga in sagas for name in workflow_ids_of(saga) for prefix in ("", AUDIT)]
    news = await _news_of(client, sagas)
    names += [run.id for run in news]
    described = await bounded_gather(
        lambda name: describe_workflow(client, name), {*names, *(run.id for run in swarms)}
    )
    runs: list[WorkflowExecution] = [run for run in described if run]
    for run in runs:
        if run.status is WorkflowExecutionStatus.RUNNING:
            raise _still_open(run.id)
        if run.typed_search_attributes.get(SAGA_STATE) in UNFINISHED:
            # Its history is all that its recovery has.
            saga = await read_recorded_saga(client, saga_id_of(run.id))
            if saga and saga.steps and saga.state in UNFINISHED:
                raise _still_open(saga.id)
    # Another user may have used an id again.
    return [run for run in runs if owner_in(run.typed_search_attributes) in (owner, None)] + news


async def _news_of(client: Client, sagas: set[str]) -> list[WorkflowExecution]:
    """List the workflows that deliver the sagas' completions and late results; they hold providers' responses."""
    query = " OR ".join(f"WorkflowId STARTS_WITH '{prefix}'" for prefix in (COMPLETION, LATE))
    # After the prefix comes a step's key: <saga>:<execution>:<number>.
    return [run async for run in client.list_workflows(query) if run.id.partition("/")[2].rsplit(":", 2)[0] in sagas]


def _still_open(name: str) -> NotErased:
    return NotErased(f"{name} has not ended, so nothing was erased: wait for it, stop it, or decide its residuals")


async def _pages(client: Client, owner: Principal, swarms: list[WorkflowExecution]) -> set[tuple[str, str]]:
    """Return the workflows that store the batches' lines, except those that another user's batch also uses."""

    async def pages_of(runs: list[WorkflowExecution]) -> set[tuple[str, str]]:
        states = [await if_found(read_start_input(client, run.id, SwarmState, run_id=run.run_id)) for run in runs]
        return {(page.workflow_id, "") for state in states if state for page in state.batch.pages}

    colleagues = [
        run
        for swarm in {run.id for run in swarms}
        async for run in client.list_workflows(f"WorkflowId = '{swarm}'")
        if owner_in(run.typed_search_attributes) != owner
    ]
    return await pages_of(swarms) - await pages_of(colleagues)


class _Message(BaseModel):
    """The relevant part of a turn's input."""

    attachments: Attachments = ()


async def _files(client: Client, tenant: str, turns: list[WorkflowExecution]) -> set[tuple[str, str]]:
    """The workflows that store the files attached to messages."""
    messages = await bounded_gather(lambda turn: if_found(read_start_input(client, turn.id, _Message)), turns)
    files = [file for message in messages if message for file in message.attachments]
    return {(part, "") for file in files for part in file.workflow_ids(tenant)}


async def _delete(client: Client, runs: set[tuple[str, str]]) -> None:
    requests = [
        DeleteWorkflowExecutionRequest(
            namespace=client.namespace, workflow_execution=RunName(workflow_id=name, run_id=run)
        )
        for name, run in runs
    ]
    await bounded_gather(lambda request: if_found(client.workflow_service.delete_workflow_execution(request)), requests)
