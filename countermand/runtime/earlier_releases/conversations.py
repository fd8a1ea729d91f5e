"""Moves a conversation from the history of its ``ChatSession`` into the database, and continues it in a new run."""

import asyncio

from temporalio.client import Client, WorkflowExecution

from countermand.agents.batch.outcomes import read_result
from countermand.agents.chat.session_state import (
    MessageRef,
    SendMessageRequest,
    SessionInput,
    StoredTurn,
    TurnSummary,
    turn_id_of,
)
from countermand.agents.chat.store import conversations_of
from countermand.agents.chat.turn_io import TurnResult
from countermand.agents.chat.workflows.chat_session import start_session
from countermand.cache.values import ContextRef
from countermand.runtime.earlier_releases.histories import Run, read_run
from countermand.saga.history.runs import describe_workflow
from countermand.saga.history.temporal_queries import owner_in, read_start_input
from countermand.saga.model.types import JsonObject, Principal

_SETTINGS = ("graph", "model", "options", "tenant", "turns_per_run", "closed")
_UNRESOLVED = {None, "compensating", "needs_attention"}


async def import_conversation(client: Client, session: WorkflowExecution) -> None:
    """Store a conversation's turns and its state, and replace its run. That run must have no turn under way."""
    run = await read_run(client, session.id)
    if "task_queue" in run.input:
        # An earlier attempt of this upgrade has started that run.
        return
    owner = owner_in(session.typed_search_attributes) or Principal(tenant=run.input["tenant"])
    # The run's input has the ids of the messages that were queued then, and those are among its children too.
    earlier_ids = run.input["turn_ids"][: len(run.input["turn_ids"]) - len(run.input["queued"])]
    turn_ids = [*earlier_ids, *(child.input["message"]["turn_id"] for child in run.children.values())]
    contents = [await _import_turn(client, session, owner, *turn) for turn in enumerate(turn_ids, start=1)]

    state = SessionInput.model_validate(
        {name: run.input[name] for name in _SETTINGS}
        | _after_turns(run)
        | {"task_queue": session.task_queue, "user": owner.user, "is_stored": True}
        | {"turn_ids": turn_ids, "contents": contents, "facts": _facts_of(run)}
    )
    # The notice of a late rollback is in a context that no turn has returned.
    state = state.model_copy(update={"context": await _newest_context(client, session.id) or state.context})

    store = conversations_of(client)
    await store.record_owner(session.id, owner)
    await store.write_idle_session(session.id, state)
    await client.get_workflow_handle(session.id, run_id=session.run_id).terminate("continued after an upgrade")
    await start_session(client, session.id, state)


async def _import_turn(client: Client, session: WorkflowExecution, owner: Principal, number: int, turn_id: str) -> str:
    """Store a turn's message and answer, if Temporal still has them. Returns the digest by which a repeat is known."""
    saga_id = turn_id_of(session.id, number)
    saga = await describe_workflow(client, saga_id)
    text = content = ""
    result = None
    if saga is not None:
        began = await read_start_input(client, saga_id, JsonObject)
        sent = SendMessageRequest.model_validate({"text": began["text"], "confirmed": began["confirmed"]})
        text = sent.text
        content = sent.content
        result = await read_result(client, saga_id, TurnResult)

    turn = StoredTurn(
        message=MessageRef(id=f"message/{saga_id}", turn_id=turn_id, content=content, sender=owner),
        text=text,
        context=None,
        saga_id=result.saga.id if result else saga_id,
        result=result,
        failure="" if result else f"{saga_id} was terminated, or its answer had expired before an upgrade",
        summary=TurnSummary(context=None, ending=result and result.ending),
        ended=(saga and saga.close_time) or session.start_time,
    )
    await conversations_of(client).write_turn(session.id, number, turn)
    return content


def _after_turns(run: Run) -> dict[str, object]:
    """The fields of a session's state that follow from how its turns have ended."""
    context = run.input["context"]
    rolled_back = [*run.input["rolled_back"]]
    unresolved = [*run.input.get("unresolved_sagas", ())]
    for child in run.children.values():
        turn = child.input
        summary = child.result or {"context": context, "ending": None}
        context = summary["context"]
        # Only with ``keep_open`` can a message continue an earlier one's saga. It then means nothing by itself.
        relay = turn["relay"] or {"saga": turn_id_of(turn["session"], turn["turn"]), "continues": False}
        if summary["ending"] in _UNRESOLVED:
            unresolved.append(relay["saga"])
        if summary["ending"] == "compensated" and not relay["continues"]:
            rolled_back.append(turn["turn"])
    return {"context": context, "rolled_back": rolled_back, "unresolved_sagas": unresolved}


def _facts_of(run: Run) -> list[JsonObject]:
    # A conflict has no name.
    stored = [each.result for each in run.updates if each.name == "countermand.put_fact" and "name" in each.result]
    return [*{fact["name"]: fact for fact in (*run.input["facts"], *stored)}.values()]


async def _newest_context(client: Client, session: str) -> ContextRef | None:
    at = {"thread_id": session, "checkpoint_ns": "countermand_context"}
    saved = await asyncio.to_thread(conversations_of(client).checkpointer.get_tuple, {"configurable": at})
    if saved is None:
        return None
    version, digest = saved.checkpoint["id"].split("-")
    return ContextRef(session=session, version=int(version), digest=digest)
