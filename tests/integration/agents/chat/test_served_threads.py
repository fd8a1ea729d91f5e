"""A conversation with a served graph is that graph's thread, and a turn continues from its checkpoints."""

import asyncio
import secrets
import sqlite3
import uuid
from contextlib import closing
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Annotated, Any, NotRequired, TypedDict, cast

import pytest
from langchain.agents.middleware import AgentState, after_model
from langchain.agents.middleware.types import PrivateStateAttr
from langchain_core.messages import AIMessage, AnyMessage
from langchain_core.runnables import RunnableLambda
from langchain_core.tools import tool
from langgraph.channels import DeltaChannel
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.config import get_store
from langgraph.func import entrypoint
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode
from langgraph.store.memory import InMemoryStore
from temporalio.api.common.v1 import WorkflowExecution
from temporalio.api.workflowservice.v1 import DeleteWorkflowExecutionRequest

from countermand import Countermand, CountermandError, Policy, Principal, compensable
from countermand.agents.chat.client import SessionClosed
from countermand.agents.chat.served_graph import ServedGraph
from countermand.agents.langgraph.graph_tools import tools_in
from countermand.agents.langgraph.transaction.run_recorder import read_conversation
from countermand.cache.connection import RedisConnection
from countermand.runtime.databases import open_checkpoints, salts_location
from countermand.runtime.erasure import ErasureRefused, forget
from countermand.saga.audit.log import SaltStore
from countermand.saga.history.load import read_report
from countermand.saga.history.runs import describe_workflow
from countermand.saga.policy.approvals import decide_approval
from countermand.testing import until
from tests.integration.agents.chat.served_runs import asked, extend, running, thread_of
from tests.support.contexts import settled_context
from tests.support.own_graphs import Desk, Scripted, chain
from tests.support.servers.redis_servers import PATIENT, RedisServer


class Counting(AgentState[Any]):
    secret: NotRequired[Annotated[int, PrivateStateAttr]]
    shown: NotRequired[str]


@after_model(state_schema=Counting)
def count(state: Counting, _runtime: object) -> dict[str, object]:
    return {"secret": state.get("secret", 0) + 1, "shown": f"answer {state.get('secret', 0) + 1}"}


@pytest.mark.real_temporal
async def test_private_state_follows_the_conversation_to_any_worker_with_or_without_redis(
    sagas: Countermand, desk: Desk, valkey: RedisServer
) -> None:
    settings, session = (
        sagas.settings.model_copy(update={"redis_url": valkey.url, "record_runs": True}),
        uuid.uuid4().hex,
    )
    turns: list[str] = []

    async def is_cached_after_a_turn(worker: Countermand, served: ServedGraph) -> object:
        result = await worker.chat(served, session=session, principal=Principal(user=session)).asay("hello")
        turns.append(result.saga.id)
        assert result.thread.values == {"shown": f"answer {len(turns)}"}
        assert (await settled_context(await worker.client(), session)).state == result.thread.values
        return await redis.redis.keys(f"*{session}*checkpoint*")

    async with RedisConnection(valkey.url, PATIENT) as redis:
        for worker_no in range(1, 4):
            async with Countermand(name=session, settings=settings) as worker:
                served = worker.serve(desk.agent(middleware=[count]), name="counter")
                # One turn, unless the machine is so busy that the worker skips Redis.
                await until(partial(is_cached_after_a_turn, worker, served))
                await redis.redis.flushall() if worker_no == 1 else None
                if worker_no == 3:
                    with (
                        closing(SaltStore(salts_location(settings))) as salts,
                        closing(open_checkpoints(settings)) as store,
                    ):
                        assert read_conversation(store, turns[-1])
                        await forget(await worker.client(), redis, salts, store, user=session)
                        assert not read_conversation(store, turns[-1])
                        assert (await redis.redis.keys(f"*{session}*"), [*store.list(thread_of(session))]) == ([], [])


@pytest.mark.real_temporal
async def test_a_conversation_is_erased_after_temporal_has_deleted_it(
    sagas: Countermand, desk: Desk, valkey: RedisServer
) -> None:
    client = await sagas.client()
    served = sagas.serve(desk.agent(), name="talker")
    user = uuid.uuid4().hex
    expired, others = f"{user}-expired", f"{user}-others"

    async def is_deleted(session: str) -> bool:
        listed = await client.count_workflows(f"WorkflowId = '{session}'")
        return not listed.count and await describe_workflow(client, session) is None

    await sagas.chat(served, session=expired, principal=Principal(user=user)).asay("hello")
    execution = WorkflowExecution(workflow_id=expired)
    deletion = DeleteWorkflowExecutionRequest(namespace=client.namespace, workflow_execution=execution)
    await client.workflow_service.delete_workflow_execution(deletion)
    await until(partial(is_deleted, expired))
    with pytest.raises(SessionClosed, match="is taken"):
        await sagas.chat(served, session=expired, principal=Principal(user="bob")).asay("hello")
    await sagas.chat(served, session=others, principal=Principal(user="bob")).asay("hello")
    # An erasure must not depend on reading what it deletes.
    with closing(sqlite3.connect(sagas.settings.state_folder / "checkpoints.db")) as database, database:
        database.execute("UPDATE thread_checkpoints SET body = x'00' WHERE thread = ?", [expired])

    async with RedisConnection(valkey.url, PATIENT) as redis:
        with (
            closing(SaltStore(salts_location(sagas.settings))) as salts,
            closing(open_checkpoints(sagas.settings)) as store,
        ):
            await forget(client, redis, salts, store, user=user)

            assert [session for session in (expired, others) if [*store.list(thread_of(session))]] == [others]


@pytest.mark.real_temporal
@pytest.mark.nightly
async def test_an_erasure_without_a_worker_is_refused(sagas: Countermand, desk: Desk, valkey: RedisServer) -> None:
    user = uuid.uuid4().hex
    async with Countermand(name=user, settings=sagas.settings) as worker:
        served = worker.serve(desk.agent(), name="talker")
        await worker.chat(served, session=user, principal=Principal(user=user)).asay("hello")

    async with RedisConnection(valkey.url, PATIENT) as redis:
        with (
            closing(SaltStore(salts_location(sagas.settings))) as salts,
            closing(open_checkpoints(sagas.settings)) as store,
        ):
            with pytest.raises(ErasureRefused, match="no worker responds"):
                await forget(await sagas.client(), redis, salts, store, user=user)

            assert [*store.list(thread_of(user))]


def test_a_conversation_whose_state_is_gone_is_refused(sagas: Countermand, desk: Desk) -> None:
    chat = sagas.chat(sagas.serve(desk.agent("book:flight"), name="travel"))
    chat.say("go")
    with closing(open_checkpoints(sagas.settings)) as store:
        store.delete_thread(chat.session)

    assert ("start a new conversation" in chat.say("again").text, desk.made) == (True, ["flight"])


def test_the_thread_of_a_line_expires_with_its_turn(sagas: Countermand, desk: Desk) -> None:
    served = sagas.serve(desk.agent("book:flight"), name="travel")
    (line,), chat = sagas.run_batch(["go"], graph=served, again=True), sagas.chat(served)
    chat.say("go")

    with closing(open_checkpoints(sagas.settings)) as store:
        assert store.get_tuple(thread_of(line.saga.id)) is not None
        store.delete_idle(datetime.now(UTC) - timedelta(days=1))
        assert [store.get_tuple(thread_of(name)) is None for name in (line.saga.id, chat.session)] == [True, False]


@pytest.mark.parametrize("has_store", [True, False])
def test_a_turn_that_writes_to_a_store_commits_only_if_its_graph_has_one(
    sagas: Countermand, desk: Desk, has_store: bool
) -> None:
    def book_and_remember(_state: object) -> dict[str, object]:
        assert get_store().get(("trips",), "last") is None
        desk.book("flight")
        get_store().put(("trips",), "last", {"what": "flight"})
        return {"messages": [AIMessage("Booked.")]}

    store = InMemoryStore()
    graph = chain(book_and_remember).copy({"store": store if has_store else None})

    turn = sagas.chat(sagas.serve(graph, name="memory")).say("go")

    assert desk.made == ["flight"]
    if has_store:
        assert (desk.booked, [item.value for item in store.search(("trips",))]) == (["flight"], [{"what": "flight"}])
    else:
        assert desk.booked == []
        assert "writes to a store, but has none" in str(turn.saga.cause)


def test_a_graph_keeps_its_own_checkpointer(sagas: Countermand, desk: Desk, tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "own.db", check_same_thread=False)) as connection:
        agent = desk.agent("book:flight", checkpointer=SqliteSaver(connection))
        chat = sagas.chat(sagas.serve(agent, name="travel"))

        chat.say("one"), chat.say("two")

        messages = agent.get_state(thread_of(chat.session)).values["messages"]
    assert [message.text for message in messages if message.type == "human"] == ["one", "two"]


@pytest.mark.real_temporal
def test_messages_without_a_reducer_are_kept_too(sagas: Countermand) -> None:
    class Plain(TypedDict):
        messages: list[AnyMessage]

    def echo(state: Plain) -> Plain:
        return {"messages": [*state["messages"], AIMessage(" ".join(said.text for said in state["messages"][::2]))]}

    chat = sagas.chat(sagas.serve(StateGraph(Plain).add_node(echo).add_edge(START, "echo").compile(), name="echo"))

    assert [chat.say(text).text for text in "ab"] == ["a", "a b"]


def test_a_turn_of_any_size_commits_and_its_thread_has_all_of_it(sagas: Countermand, desk: Desk) -> None:
    def read(state: MessagesState) -> MessagesState:
        desk.book("room")
        return {"messages": [AIMessage("small print " * 250_000), AIMessage(f"{len(str(state)) // 10**6} MB")]}

    chat = sagas.chat(sagas.serve(chain(read), name="hotel"))

    assert ([chat.say("go").text for _ in range(2)], desk.booked) == (["0 MB", "3 MB"], ["room", "room"])


async def test_a_wait_for_an_approval_holds_no_worker(sagas: Countermand, desk: Desk) -> None:
    agent = sagas.wrap(desk.agent("book:flight"), policy=Policy(approvals={"book": "always"}))
    chat, client = sagas.chat(sagas.serve(agent, name="travel")), await sagas.client()
    saying, saga_id = asyncio.create_task(chat.asay("go")), f"{chat.session}/t1"

    async def waits_alone() -> bool:
        return bool((report := await read_report(client, saga_id)) and report.approvals) and not await running(
            client, saga_id
        )

    await until(waits_alone)
    await decide_approval(client, f"{saga_id}:a1", granted=True, by="grace")

    assert ((await saying).ending, desk.made) == ("committed", ["flight"])


def calling_together(*calls: str, tools: list[Any]) -> Any:
    """An agent whose one task makes all calls of a message, as a hand-written graph's ``ToolNode`` does."""

    def ask(state: MessagesState) -> dict[str, object]:
        return {"messages": [Scripted(script=[" ".join(calls)]).invoke(state["messages"])]}

    return chain(ask, ToolNode(tools), ask)


async def test_a_wait_does_not_repeat_an_undeclared_tool(sagas: Countermand) -> None:
    desk, sent = Desk(approval="always"), list[str]()

    @tool
    def notify(what: str) -> None:
        """Send a note."""
        sent.append(what)

    chat = sagas.chat(sagas.serve(calling_together("notify:ada", "book:a", tools=[notify, desk.book]), name="travel"))
    saying = asyncio.create_task(chat.asay("go"))
    await until(lambda: asked(sagas, f"{chat.session}/t1"))
    await decide_approval(await sagas.client(), f"{chat.session}/t1:a1", granted=True, by="grace")

    assert ((await saying).ending, sent, desk.made) == ("committed", ["ada"], ["a"])


async def test_a_decision_lasts_while_a_sibling_waits_for_its_own(sagas: Countermand) -> None:
    desk = Desk(approval="always")
    chat = sagas.chat(sagas.serve(calling_together("book:a", "book:b", tools=[desk.book]), name="travel"))
    saying, saga_id, client = asyncio.create_task(chat.asay("go")), f"{chat.session}/t1", await sagas.client()

    async def waits_alone() -> bool:
        return bool(await asked(sagas, saga_id)) and not await running(client, saga_id)

    for _ in range(2):
        await until(waits_alone)
        await decide_approval(client, (await asked(sagas, saga_id))[0], granted=False, by="grace")

    assert ((await saying).ending, desk.made) == ("compensated", [])


def test_a_subgraph_may_do_without_checkpoints(sagas: Countermand, desk: Desk) -> None:
    graph = chain(desk.agent("book:flight", checkpointer=False))

    assert (sagas.chat(sagas.serve(graph, name="travel")).say("go").ending, desk.booked) == ("committed", ["flight"])


def test_a_tool_node_with_fallbacks_shows_its_tools_to_a_new_process(desk: Desk) -> None:
    tools: Any = ToolNode([desk.book]).with_fallbacks([RunnableLambda[object, str](str)])

    assert [*tools_in(chain(tools))] == ["book"]


def test_checkpoints_share_transactions_but_are_stored_before_an_effect(sagas: Countermand) -> None:
    session = uuid.uuid4().hex
    stored_at: dict[str, list[str]] = {}

    def stored_steps() -> list[str]:
        with closing(open_checkpoints(sagas.settings)) as store:
            saved = store.get_tuple({"configurable": {"thread_id": session}})
        return [message.text for message in saved.checkpoint["channel_values"].get("messages", [])] if saved else []

    @compensable(undo=lambda _: None)
    def book() -> None:
        """Book a seat."""
        stored_at["effect"] = stored_steps()
        with closing(open_checkpoints(sagas.settings)) as store:
            stored_at["steps"] = [saved.checkpoint["id"] for saved in store.list(thread_of(session))]

    async def think(state: MessagesState) -> dict[str, object]:
        return {"messages": [AIMessage(f"step {len(state['messages'])}")]}

    async def act(_state: MessagesState) -> dict[str, object]:
        await book.ainvoke({})
        return {"messages": [AIMessage("booked")]}

    async def wait_long(_state: MessagesState) -> None:
        async def is_stored() -> bool:
            return "booked" in stored_steps()

        await until(is_stored)

    builder: Any = StateGraph(MessagesState)
    builder.add_sequence([*((f"think{no}", think) for no in range(20)), ("act", act), ("wait", wait_long)])
    served = sagas.serve(builder.add_edge(START, "think0").compile(), name=session)

    assert sagas.chat(served, session=session).say("go").ending == "committed"

    assert stored_at["effect"][-1] == "step 20"
    # Without the buffer, each of the 20 supersteps would have been stored.
    assert len(stored_at["steps"]) < 10


def stored_bytes(sagas: Countermand, session: str) -> int:
    with closing(sqlite3.connect(sagas.settings.state_folder / "checkpoints.db")) as database:
        queries = [
            "SELECT total(length(body)) FROM thread_checkpoints WHERE thread = ?",
            "SELECT total(length(body)) FROM thread_writes WHERE thread = ?",
        ]
        return sum(int(database.execute(query, [session]).fetchone()[0]) for query in queries)


def ramble(state: MessagesState) -> dict[str, object]:
    return {"messages": [AIMessage(f"{len(state['messages'])} {secrets.token_hex(5_000)}")]}


async def test_a_conversation_stores_each_message_once_in_its_thread_its_transcript_and_its_turn(
    sagas: Countermand,
) -> None:
    chat = sagas.chat(sagas.serve(chain(chain(ramble)), name="rambler"))
    turns = 10

    answers = [(await chat.asay("More.")).text for _ in range(turns)]
    await settled_context(await sagas.client(), chat.session)

    assert [int(answer.split()[0]) for answer in answers] == [*range(1, 2 * turns, 2)]
    # An answer compresses to a little over 5,000 bytes.
    assert stored_bytes(sagas, chat.session) < turns * (3 * 6_000 + 2_000)


@pytest.mark.parametrize("channel", ["delta", "transcript"])
async def test_a_graph_keeps_its_messages_in_any_channel(sagas: Countermand, channel: str) -> None:
    # The oldest supported LangGraph has no such module.
    transcripts = pytest.importorskip("langgraph.channels.transcript")

    class State(TypedDict):
        messages: Annotated[
            list[Any], DeltaChannel(extend) if channel == "delta" else transcripts.TranscriptChannel(list)
        ]

    def think(_state: State) -> State:
        return {"messages": [AIMessage("hm", id=uuid.uuid4().hex)]}

    def echo(state: State) -> State:
        return {"messages": [AIMessage(" ".join(said.text[:2] for said in state["messages"]), id=uuid.uuid4().hex)]}

    builder: Any = StateGraph(State)
    graph = builder.add_sequence([think, echo]).add_edge(START, "think").compile()
    chat = sagas.chat(sagas.serve(graph, name=channel))

    assert [(await chat.asay(text)).text for text in ("aa", "bb", "cc")][-1] == "aa hm aa bb hm aa cc hm"


def test_a_turn_does_not_ignore_an_update_of_its_thread(sagas: Countermand, desk: Desk) -> None:
    with SqliteSaver.from_conn_string(":memory:") as checkpointer:
        agent = desk.agent("book:flight", checkpointer=checkpointer)
        chat = sagas.chat(sagas.serve(agent, name=uuid.uuid4().hex))
        chat.say("A flight, please.")
        agent.update_state({"configurable": {"thread_id": chat.session}}, {"messages": [AIMessage("A new address.")]})

        assert "changed outside this chat" in chat.say("Another one.").text
    assert desk.made == ["flight"]


def test_an_entrypoint_that_takes_previous_is_not_served(sagas: Countermand) -> None:
    @entrypoint()
    def cart(text: str, *, previous: str | None = None) -> str:
        return f"{previous} {text}"

    with pytest.raises(CountermandError, match="does not get 'previous'"):
        sagas.serve(cast("Any", cart), name="cart")


def test_a_field_of_the_state_is_masked_by_its_name(sagas: Countermand) -> None:
    class Account(MessagesState):
        password: str

    def reset(state: Account) -> dict[str, object]:
        return {"password": state["messages"][-1].text}

    graph = StateGraph(Account).add_node(reset).add_edge(START, "reset").compile()

    result = sagas.chat(sagas.serve(graph, name=uuid.uuid4().hex)).say("Sunflower42")

    assert result.thread.values == {"password": "[secret left out]"}


async def test_a_duplicate_that_stops_waiting_does_not_cancel_its_original(sagas: Countermand, desk: Desk) -> None:
    served = sagas.serve(sagas.wrap(desk.agent("book:flight"), policy=Policy(approvals={"book": "always"})), name="dup")
    chat = sagas.chat(served, session=uuid.uuid4().hex)
    client = await sagas.client()
    original = asyncio.create_task(chat.asay("go", idempotency_key="1"))
    await until(lambda: asked(sagas, f"{chat.session}/t1"))
    (approval,) = await asked(sagas, f"{chat.session}/t1")

    async def has_both_deliveries() -> bool:
        history = await client.get_workflow_handle(chat.session).fetch_history()
        updates = [event.workflow_execution_update_accepted_event_attributes for event in history.events]
        return [update.accepted_request.input.name for update in updates].count("countermand.say") == 2

    duplicate = asyncio.create_task(chat.asay("go", idempotency_key="1"))
    await until(has_both_deliveries)
    duplicate.cancel()
    await asyncio.wait([duplicate])
    await decide_approval(client, approval, granted=True, by="grace")
    await original

    assert desk.booked == ["flight"]
