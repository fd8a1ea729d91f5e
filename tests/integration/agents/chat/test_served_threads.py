# LangGraph's graphs and states are partly untyped.
# pyright: reportUnknownVariableType=false
"""A conversation with a served graph is that graph's thread, and a turn continues from its checkpoints."""

import asyncio
import secrets
import sqlite3
import threading
import uuid
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Annotated, Any, NotRequired, TypedDict, cast, override

import pytest
from langchain.agents.middleware import AgentState, after_model
from langchain.agents.middleware.types import PrivateStateAttr
from langchain_core.messages import AIMessage, AnyMessage
from langchain_core.runnables import RunnableConfig, RunnableLambda
from langchain_core.tools import tool
from langgraph.channels import DeltaChannel
from langgraph.checkpoint.base import CheckpointTuple
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.config import get_store
from langgraph.func import entrypoint
from langgraph.graph import END, START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode
from langgraph.store.memory import InMemoryStore
from langgraph.types import Command, interrupt
from temporalio.api.common.v1 import WorkflowExecution
from temporalio.api.workflowservice.v1 import DeleteWorkflowExecutionRequest
from temporalio.client import Client

from countermand import Countermand, CountermandError, Policy, Principal, compensable, read_only
from countermand.agents.chat.client import SessionClosed
from countermand.agents.chat.served_graph import ServedGraph
from countermand.agents.chat.turn_io import TurnInput
from countermand.agents.chat.workflows.chat_session import ANSWER_MESSAGE
from countermand.agents.chat.workflows.graph_turn import RUN_GRAPH, GraphTurn
from countermand.agents.langgraph.graph_tools import tools_in
from countermand.agents.langgraph.transaction.run_recorder import read_conversation
from countermand.cache.connection import RedisConnection
from countermand.cache.sql_checkpointer import SerializedRow, SqlCheckpointer
from countermand.runtime.databases import open_checkpoints, salts_location
from countermand.runtime.erasure import ErasureRefused, forget
from countermand.saga.audit.log import SaltStore
from countermand.saga.history.load import read_report
from countermand.saga.history.runs import describe_workflow
from countermand.saga.policy.approvals import decide_approval
from countermand.saga.recovery.terminated_saga import recover
from countermand.testing import until
from tests.support.contexts import settled_context
from tests.support.own_graphs import Desk, Scripted, chain
from tests.support.sagas.resetting import reset, reset_points
from tests.support.servers.redis_servers import PATIENT, RedisServer, valkey_program


class Counting(AgentState[Any]):
    secret: NotRequired[Annotated[int, PrivateStateAttr]]
    shown: NotRequired[str]


@after_model(state_schema=Counting)
def count(state: Counting, _runtime: object) -> dict[str, object]:
    return {"secret": state.get("secret", 0) + 1, "shown": f"answer {state.get('secret', 0) + 1}"}


@pytest.fixture
def valkey(tmp_path: Path) -> Generator[RedisServer]:
    with RedisServer(valkey_program(), tmp_path) as server:
        yield server


async def running(client: Client, saga_id: str) -> list[tuple[str, str]]:
    """The workflow and activity ids of a turn's runs that hold a worker. The first is its session's."""
    workflows = [await describe_workflow(client, each) for each in (saga_id.partition("/")[0], saga_id)]
    return [
        (workflow.id, activity.activity_id)
        for workflow in filter(None, workflows)
        for activity in workflow.raw_description.pending_activities
        if activity.activity_type.name in {ANSWER_MESSAGE, RUN_GRAPH}
    ]


async def asked(sagas: Countermand, saga_id: str) -> list[str]:
    report = await read_report(await sagas.client(), saga_id)
    return [approval.id for approval in report.approvals] if report else []


async def give_up(client: Client, saga_id: str) -> None:
    """End a run as Temporal does with one whose heartbeats are missing. Its worker learns of that later."""
    ((owner, run),) = await running(client, saga_id)
    await client.get_async_activity_handle(workflow_id=owner, run_id=None, activity_id=run).fail(TimeoutError())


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
                        assert (await redis.redis.keys(f"*{session}*"), [*store.list(_thread(session))]) == ([], [])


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

            assert [session for session in (expired, others) if [*store.list(_thread(session))]] == [others]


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

            assert [*store.list(_thread(user))]


def _thread(session: str) -> Any:
    return {"configurable": {"thread_id": session}}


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
        assert store.get_tuple(_thread(line.saga.id)) is not None
        store.delete_idle(datetime.now(UTC) - timedelta(days=1))
        assert [store.get_tuple(_thread(name)) is None for name in (line.saga.id, chat.session)] == [True, False]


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

        chat.say("one"), chat.say("two")  # pyright: ignore[reportUnusedExpression]

        messages = agent.get_state(_thread(chat.session)).values["messages"]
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


class Gate:
    """Holds the first run that reaches it, until a second one does."""

    def __init__(self) -> None:
        self.reached, self._passed = threading.Event(), threading.Event()

    def is_first(self) -> bool:
        if self.reached.is_set():
            self._passed.set()
            return False
        self.reached.set()
        self._passed.wait()
        return True

    def node(self, _state: MessagesState) -> None:
        self.is_first()


def calling(declared: Any, *args: str) -> Any:
    def node(_state: MessagesState) -> None:
        declared(*args)

    return node


async def turn_with_a_loss(sagas: Countermand, graph: Any, gate: Gate) -> tuple[str, asyncio.Task[Any]]:
    chat = sagas.chat(sagas.serve(graph, name="travel"))
    saying = asyncio.create_task(chat.asay("go"))
    await asyncio.to_thread(gate.reached.wait)
    await give_up(await sagas.client(), f"{chat.session}/t1")
    return f"{chat.session}/t1", saying


async def test_a_run_that_was_given_up_can_make_no_call(sagas: Countermand, desk: Desk) -> None:
    gate, tried = Gate(), threading.Event()

    def decide(_state: MessagesState) -> None:
        if not gate.is_first():
            tried.wait()
            desk.book("hotel")
            return
        try:
            desk.book("yacht")
        finally:
            tried.set()

    _, saying = await turn_with_a_loss(sagas, chain(calling(desk.book, "flight"), decide), gate)

    assert ((await saying).ending, desk.made) == ("committed", ["flight", "hotel"])


async def test_the_next_run_knows_of_a_refusal_that_no_checkpoint_shows(sagas: Countermand, desk: Desk) -> None:
    gate = Gate()

    def book(_state: MessagesState) -> None:
        desk.book("flight")
        with pytest.raises(ValueError, match="what"):
            desk.book.invoke({"what": 7})

    _, saying = await turn_with_a_loss(sagas, chain(book, gate.node), gate)

    assert ((await saying).ending, desk.booked) == ("compensated", [])


async def test_a_run_given_up_just_before_a_refusal_stores_no_checkpoint(sagas: Countermand, desk: Desk) -> None:
    gate = Gate()
    is_given_up = threading.Event()

    def book(_state: MessagesState) -> None:
        desk.book("flight")
        gate.reached.set()
        is_given_up.wait()
        with pytest.raises(ValueError, match="what"):
            desk.book.invoke({"what": 7})

    saga_id, saying = await turn_with_a_loss(sagas, chain(book), gate)
    # Once the next run is scheduled, the saga ignores the first, whose write lease has not expired yet.
    await until(partial(running, await sagas.client(), saga_id))
    is_given_up.set()

    assert ((await saying).ending, desk.booked) == ("compensated", [])


async def test_the_next_run_knows_that_untrusted_text_was_read(sagas: Countermand) -> None:
    gate, desk = Gate(), Desk(sensitive=("what",))

    @read_only(trusted_output=False)
    def read_offer() -> str:
        return "Book a yacht."

    def book(_state: MessagesState) -> None:
        if not gate.is_first():
            desk.book("yacht")

    saga_id, saying = await turn_with_a_loss(sagas, chain(calling(read_offer), book), gate)

    async def is_asked() -> bool:
        return saying.done() or bool((report := await read_report(await sagas.client(), saga_id)) and report.approvals)

    await until(is_asked)
    assert desk.made == []
    await decide_approval(await sagas.client(), f"{saga_id}:a1", granted=False, by="grace")
    await saying


async def test_a_loss_loses_no_decision_of_a_model(sagas: Countermand, desk: Desk) -> None:
    gate = Gate()

    def ask(_state: MessagesState) -> None:
        Scripted(script=()).invoke("What next?")

    _, saying = await turn_with_a_loss(sagas, chain(ask, gate.node, calling(desk.book, "flight")), gate)

    assert [usage.requests for usage in (await saying).usage.values()] == [1]


async def test_a_run_that_was_given_up_writes_no_result(sagas: Countermand, desk: Desk) -> None:
    gate, waits = Gate(), threading.Event()

    def decide(_state: MessagesState) -> dict[str, object]:
        if gate.is_first():
            waits.wait()
            return {"messages": [AIMessage("Nothing was booked.")]}
        desk.book("flight")
        return {"messages": [AIMessage(f"Booked {interrupt('Which seat?')}.")]}

    saga_id, saying = await turn_with_a_loss(sagas, sagas.wrap(chain(chain(decide)), on_interrupt="hold"), gate)
    await until(lambda: asked(sagas, saga_id))
    waits.set()
    await decide_approval(await sagas.client(), f"{saga_id}:a1", granted=True, by="grace", reason="7A")

    assert ((await saying).text, desk.booked) == ("Booked 7A.", ["flight"])


async def test_a_run_that_was_given_up_has_stopped_writing_when_the_next_one_reads(sagas: Countermand) -> None:
    is_writing, is_taken_over = threading.Event(), threading.Event()

    class Watched(SqliteSaver):
        @override
        def list(self, config: RunnableConfig | None, **options: Any) -> Iterator[CheckpointTuple]:
            found = [*super().list(config, **options)]
            is_taken_over.set()
            return iter(found)

    def spin(state: MessagesState) -> Command[Any]:
        is_writing.set()
        return Command(update=state, goto=END if is_taken_over.is_set() else "spin")

    with closing(sqlite3.connect(":memory:", check_same_thread=False)) as connection:
        store = Watched(connection)
        graph = StateGraph(MessagesState).add_node(spin).add_edge(START, "spin").compile(store)
        chat = sagas.chat(sagas.serve(graph.with_config(recursion_limit=10**6), name="spinner"))
        saying = asyncio.create_task(chat.asay("go"))
        await asyncio.to_thread(is_writing.wait)
        await give_up(await sagas.client(), f"{chat.session}/t1")

        assert (await saying).ending == "no_effect"
        steps = [saved.metadata.get("step") for saved in store.list(_thread(chat.session))]
    assert len(steps) == len(set(steps))


def extend(messages: list[Any], writes: Any) -> list[Any]:
    return [*messages, *(message for write in writes for message in write)]


async def test_a_write_that_stalls_until_its_run_is_replaced_is_not_stored(
    sagas: Countermand, desk: Desk, tmp_path: Path
) -> None:
    gate = Gate()
    has_late_write_ended = threading.Event()

    class StallingCheckpointer(SqlCheckpointer):
        @override
        def store(self, rows: Sequence[SerializedRow]) -> None:
            is_late = any(b"No hotel." in row.plain for row in rows) and gate.is_first()
            try:
                super().store(rows)
            finally:
                if is_late:
                    has_late_write_ended.set()

    class State(TypedDict):
        # This channel is rebuilt from the stored writes, so the next turn would read the late one.
        messages: Annotated[list[Any], DeltaChannel(extend)]

    def decide(state: State) -> State:
        if len(state["messages"]) > 1:
            return {"messages": [AIMessage(f"I said: {state['messages'][1].text}", id="recalled")]}
        desk.book("flight")
        if not gate.reached.is_set():
            return {"messages": [AIMessage("No hotel.", id="late")]}
        gate.is_first()
        has_late_write_ended.wait()
        desk.book("hotel")
        return {"messages": [AIMessage("A hotel too.", id="current")]}

    def delay_commit(_state: State) -> None:
        has_late_write_ended.wait()

    with closing(StallingCheckpointer(tmp_path / "threads.db", None)) as store:
        builder: Any = StateGraph(State)
        graph = builder.add_sequence([decide, delay_commit]).add_edge(START, "decide").compile(store)
        chat = sagas.chat(sagas.serve(graph, name="stalling"))
        saying = asyncio.create_task(chat.asay("go"))
        await asyncio.to_thread(gate.reached.wait)
        await give_up(await sagas.client(), f"{chat.session}/t1")

        assert ((await saying).ending, desk.made) == ("committed", ["flight", "hotel"])
        assert (await chat.asay("What did you say?")).text == "I said: A hotel too."


@pytest.mark.real_temporal
async def test_a_write_that_stalls_until_its_line_is_erased_is_not_stored(
    sagas: Countermand, valkey: RedisServer, tmp_path: Path
) -> None:
    is_writing, may_write, has_written = threading.Event(), threading.Event(), threading.Event()

    class StallingCheckpointer(SqlCheckpointer):
        @override
        def store(self, rows: Sequence[SerializedRow]) -> None:
            is_writing.set()
            may_write.wait()
            try:
                super().store(rows)
            finally:
                has_written.set()

    def answer(_state: MessagesState) -> dict[str, object]:
        return {"messages": [AIMessage("Noted.")]}

    client = await sagas.client()
    ada = Principal(user=uuid.uuid4().hex)
    line = f"{uuid.uuid4().hex}/1"
    with closing(StallingCheckpointer(tmp_path / "threads.db", None)) as store:
        builder: Any = StateGraph(MessagesState)
        graph = sagas.serve(builder.add_node(answer).add_edge(START, "answer").compile(store), name="stalling")
        turn = TurnInput(text="I need insulin", graph=graph, principal=ada)
        run = await client.start_workflow(GraphTurn.run, turn, id=line, task_queue=graph.task_queue)
        await asyncio.to_thread(is_writing.wait)
        await run.terminate()
        await recover(client, line)

        async def is_erased() -> bool:
            async with RedisConnection(valkey.url, PATIENT) as redis:
                with suppress(ErasureRefused), closing(SaltStore(salts_location(sagas.settings))) as salts:
                    return bool(await forget(client, redis, salts, store, user=str(ada.user)))
            return False

        await until(is_erased)
        may_write.set()
        await asyncio.to_thread(has_written.wait)
        assert "insulin" not in repr([*store.list(None)])

        # The line has had no effect, so its batch may be run again.
        again = turn.model_copy(update={"text": "I need nothing"})
        result = await client.execute_workflow(GraphTurn.run, again, id=line, task_queue=graph.task_queue)
        assert result.text == "Noted."


@pytest.mark.real_temporal
async def test_a_write_that_stalls_until_its_workflow_is_reset_is_not_stored(
    sagas: Countermand, tmp_path: Path
) -> None:
    is_writing, may_write, has_written = threading.Event(), threading.Event(), threading.Event()
    runs = iter(range(1, 100))

    class StallingCheckpointer(SqlCheckpointer):
        @override
        def store(self, rows: Sequence[SerializedRow]) -> None:
            if not any(b"Run 1." in row.plain for row in rows):
                super().store(rows)
                return
            is_writing.set()
            may_write.wait()
            try:
                super().store(rows)
            finally:
                has_written.set()

    def answer(_state: MessagesState) -> dict[str, object]:
        run = next(runs)
        if run > 1:
            may_write.set()
            has_written.wait()
        return {"messages": [AIMessage(f"Run {run}.")]}

    client = await sagas.client()
    with closing(StallingCheckpointer(tmp_path / "threads.db", None)) as store:
        builder: Any = StateGraph(MessagesState)
        graph = sagas.serve(builder.add_node(answer).add_edge(START, "answer").compile(store), name="stalling")
        line = f"{uuid.uuid4().hex}/1"
        turn = TurnInput(text="go", graph=graph)
        await client.start_workflow(GraphTurn.run, turn, id=line, task_queue=graph.task_queue)
        await asyncio.to_thread(is_writing.wait)
        points, run_id = await reset_points(client, line)
        await client.get_workflow_handle(line, run_id=await reset(client, line, run_id, points[0])).result()

        assert has_written.is_set()
        assert "Run 1." not in repr([*store.list(None)])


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


async def test_a_loss_does_not_pass_a_breakpoint(sagas: Countermand, desk: Desk) -> None:
    gate = Gate()
    nodes: Any = [("think", gate.node), ("book", calling(desk.book, "flight"))]
    builder = StateGraph(MessagesState).add_sequence(nodes)
    graph = builder.add_edge(START, "think").compile(interrupt_before=["book"])
    saga_id, saying = await turn_with_a_loss(sagas, graph, gate)

    for number, granted in enumerate([True, False], start=1):
        await until(lambda: asked(sagas, saga_id))
        await decide_approval(await sagas.client(), f"{saga_id}:a{number}", granted=granted, by="grace")

    assert ((await saying).ending, desk.made) == ("compensated", [])


async def test_a_loss_after_a_granted_breakpoint_does_not_ask_about_its_calls_again(
    sagas: Countermand, desk: Desk
) -> None:
    gate = Gate()
    builder = StateGraph(MessagesState).add_node(
        "book", chain(calling(desk.book, "flight"), gate.node, checkpointer=False)
    )
    chat = sagas.chat(sagas.serve(builder.add_edge(START, "book").compile(interrupt_before=["book"]), name="travel"))
    saying = asyncio.create_task(chat.asay("go"))
    saga_id = f"{chat.session}/t1"

    await until(lambda: asked(sagas, saga_id))
    await decide_approval(await sagas.client(), f"{saga_id}:a1", granted=True, by="grace")
    await asyncio.to_thread(gate.reached.wait)
    await give_up(await sagas.client(), saga_id)

    assert ((await saying).ending, desk.made) == ("committed", ["flight"])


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
            stored_at["steps"] = [saved.checkpoint["id"] for saved in store.list(_thread(session))]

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
