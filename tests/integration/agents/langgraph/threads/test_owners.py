"""A thread, and the result of a request's key, belong to one user."""

import uuid
from dataclasses import dataclass

import pytest
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command

from countermand import AccessDenied, IdempotencyError, Principal
from tests.support.own_graphs import GO, THREAD, Desk

APPROVE = Command(resume={"decisions": [{"type": "approve"}]})


@dataclass
class Visitor:
    user: str | None
    tenant: str = "default"


def signed_in(run):
    return Principal(user=run.context.user, tenant=run.context.tenant)


def shop(sagas, desk, *script, **options):
    return sagas.wrap(desk.agent(*script, checkpointer=InMemorySaver(), context_schema=Visitor), **options)


@pytest.mark.parametrize("visitor", [Visitor("bob"), Visitor("ada", "other"), Visitor(None)], ids=repr)
@pytest.mark.parametrize("given", [GO, APPROVE, None], ids=["message", "answer", "resume"])
def test_nobody_else_continues_a_thread(sagas, visitor, given):
    desk = Desk(approval="always")
    agent = shop(sagas, desk, "book:seat", principal=signed_in)
    agent.invoke(GO, THREAD, context=Visitor("ada"))

    with pytest.raises(AccessDenied):
        agent.invoke(given, THREAD, context=visitor)
    assert desk.made == []

    agent.invoke(APPROVE, THREAD, context=Visitor("ada"))
    assert desk.booked == ["seat"]


@pytest.mark.smoke
async def test_a_stream_shows_nothing_of_a_thread_that_has_had_no_saga(sagas, desk):
    agent = shop(sagas, desk, principal=signed_in)
    await agent.ainvoke(GO, THREAD, context=Visitor("ada"))

    with pytest.raises(AccessDenied):
        await anext(agent.astream(GO, THREAD, context=Visitor("bob"), stream_mode="values"))

    assert len((await agent.aget_state(THREAD)).values["messages"]) == 2


@pytest.mark.parametrize("names_old_checkpoint", [True, False])
def test_a_guest_can_sign_in_and_no_fork_takes_the_thread_back(sagas, desk, names_old_checkpoint):
    agent = shop(sagas, desk, "book:seat", principal=signed_in)
    agent.invoke(GO, THREAD, context=Visitor(None))
    as_guest = agent.get_state(THREAD).config
    agent.invoke(GO, THREAD, context=Visitor("ada"))
    made_up = {"configurable": {**THREAD["configurable"], "checkpoint_id": str(uuid.uuid4())}}

    with pytest.raises(AccessDenied):
        agent.invoke(GO, as_guest if names_old_checkpoint else made_up, context=Visitor("bob"))

    assert desk.made == ["seat", "seat"]


def test_the_applications_own_run_leaves_a_thread_with_its_owner(sagas, desk):
    graph = desk.agent(checkpointer=InMemorySaver())
    sagas.wrap(graph, principal=Principal(user="ada")).invoke(GO, THREAD)
    sagas.wrap(graph).invoke(GO, THREAD)

    with pytest.raises(AccessDenied), sagas.transaction(principal=Principal(user="bob")):
        sagas.wrap(graph).invoke(GO, THREAD)

    assert len(graph.get_state(THREAD).values["messages"]) == 4


@pytest.mark.parametrize(("thread", "user"), [("2", "ada"), ("1", "bob")])
def test_without_a_principal_a_key_serves_only_its_thread_and_context(sagas, desk, thread, user):
    agent = shop(sagas, desk, "book:seat")
    key = uuid.uuid4().hex

    def send(thread, user):
        config = {"configurable": {"thread_id": thread, "idempotency_key": key}}
        return agent.invoke(GO, config, context=Visitor(user))["messages"]

    first = send("1", "ada")
    with pytest.raises(IdempotencyError, match="principal"):
        send(thread, user)

    assert send("1", "ada") == first
    assert desk.made == ["seat"]
