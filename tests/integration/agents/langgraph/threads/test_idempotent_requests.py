"""A request with an idempotency key has its effects once, and each delivery gets the outcome of the first."""

import asyncio
import io
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, cast

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import after_agent, before_model
from langchain_core.messages import HumanMessage
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.func import entrypoint
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode
from langgraph.types import Command, interrupt
from pydantic import BaseModel
from temporalio.api.common.v1 import WorkflowExecution
from temporalio.api.workflowservice.v1 import DeleteWorkflowExecutionRequest

from countermand import (
    Call,
    Countermand,
    CountermandError,
    IdempotencyError,
    Limit,
    Limits,
    Money,
    Policy,
    Principal,
    SagaRolledBack,
    SagaState,
    ToolRefused,
    compensable,
    irreversible,
)
from countermand.saga.history.runs import describe_workflow
from countermand.testing.servers import until
from tests.support.own_graphs import GO, THREAD, Desk, Obedient, Scripted, answering, chain

APPROVE = {"decisions": [{"type": "approve"}]}


def keyed(key: str = "", **configurable: str) -> Any:
    return {"configurable": {"idempotency_key": key or uuid.uuid4().hex, **configurable}}


def report_id(sagas: Countermand, result: object) -> str:
    report = sagas.report(result)
    assert report is not None
    return report.id


async def forget_history(sagas: Countermand, saga_id: str) -> None:
    client = await sagas.client()
    await client.get_workflow_handle(saga_id).result()
    execution = WorkflowExecution(workflow_id=saga_id)
    await client.workflow_service.delete_workflow_execution(
        DeleteWorkflowExecutionRequest(namespace=client.namespace, workflow_execution=execution)
    )

    async def is_gone() -> bool:
        return await describe_workflow(client, saga_id) is None

    await until(is_gone)


@pytest.mark.smoke
@pytest.mark.parametrize("saver", [None, InMemorySaver()])
async def test_a_repeat_gets_the_first_result_and_has_no_effect(sagas: Countermand, desk: Desk, saver: Any) -> None:
    agent, config = sagas.wrap(desk.agent("book:a", checkpointer=saver)), keyed(thread_id="1")
    first = await agent.ainvoke({"messages": [HumanMessage("go")]}, config)
    again = await agent.ainvoke(GO, config)
    assert again == first == await asyncio.to_thread(agent.invoke, {"messages": "go"}, config)
    assert (desk.made, sagas.report(again)) == (["a"], sagas.report(first))
    assert [part["data"] async for part in agent.astream(GO, config, stream_mode="values", version="v2")] == [first]
    assert [message.text async for message, _ in agent.astream(GO, config, stream_mode="messages")] == ["Done."]
    assert not saver or agent.get_state(config).values == first


async def test_a_repeat_has_the_form_that_its_caller_asks_for(sagas: Countermand, desk: Desk) -> None:
    class State(BaseModel):
        number: int = -1

    def node(state: State) -> dict[str, int]:
        return desk.book(str(state.number))

    builder: Any = StateGraph(State).add_node(node).add_edge(START, "node")
    graph, config = sagas.wrap(builder.compile()), keyed()
    assert await graph.ainvoke(State(), config, output_keys="number") == 0
    assert (await graph.ainvoke(State(), config, version="v2")).value == State(number=0)
    *_, last = [event async for event in graph.astream_events(State(), config)]
    assert (last["event"], last["data"]["output"], desk.made) == ("on_chain_end", {"number": 0}, ["-1"])


def test_another_thread_does_not_get_the_earlier_turns(sagas: Countermand, desk: Desk) -> None:
    agent, key = (
        sagas.wrap(desk.agent("book:a", checkpointer=InMemorySaver()), principal=Principal(user="ada")),
        uuid.uuid4().hex,
    )
    agent.invoke({"messages": ["private"]}, keyed(thread_id="1"))
    first = agent.invoke(GO, keyed(key, thread_id="1"))
    assert agent.invoke(GO, keyed(key, thread_id="2"))["messages"] == first["messages"][4:]


def test_deliveries_at_the_same_time_wait_for_the_first(sagas: Countermand, desk: Desk) -> None:
    thinking, repeated = threading.Event(), threading.Barrier(4)

    @before_model
    def think(state: Any, _runtime: object) -> None:
        if len(state["messages"]) == 1:
            thinking.set()
            repeated.wait(60)

    def deliver_again() -> object:
        thinking.wait(60)
        repeated.wait(60)
        return agent.invoke(GO, config)

    agent = sagas.wrap(desk.agent("book:a", middleware=[think], checkpointer=InMemorySaver()))
    config = keyed(thread_id="1")
    with ThreadPoolExecutor() as pool:
        repeats = [pool.submit(deliver_again) for _ in range(3)]
        first = agent.invoke(GO, config)
    assert ([repeat.result() for repeat in repeats], desk.made) == ([first] * 3, ["a"])


def test_other_input_or_another_graph_is_an_error(sagas: Countermand, desk: Desk) -> None:
    agent, config = sagas.wrap(desk.agent("book:a")), keyed()
    agent.invoke(GO, config)
    with pytest.raises(IdempotencyError, match="other input"):
        agent.invoke({"messages": ["something else"]}, config)
    with pytest.raises(IdempotencyError):
        sagas.wrap(desk.agent("book:a", name="other")).invoke(GO, config)
    assert desk.made == ["a"]


def test_after_a_complete_rollback_the_key_is_tried_again(sagas: Countermand, desk: Desk) -> None:
    config = keyed()
    for script in (["!"], ["book:a", "!"]):
        with pytest.raises(LookupError):
            sagas.wrap(desk.agent(*script)).invoke(GO, config)
    for _ in range(2):
        sagas.wrap(desk.agent("book:b")).invoke(GO, config)
    assert (desk.made, desk.booked) == (["a", "b"], ["b"])


def test_what_has_left_an_effect_is_not_tried_again(sagas: Countermand, desk: Desk) -> None:
    agent, config = sagas.wrap(desk.agent("book:a", "book:lost")), keyed()
    for _ in range(2):
        with pytest.raises(SagaRolledBack) as failed:
            agent.invoke(GO, config)
        assert failed.value.report.state is SagaState.NEEDS_ATTENTION
    assert desk.made == ["a"]


parcels: list[str] = []


def recall_parcel(call: Call[str]) -> None:
    parcels.remove(call.result)


@compensable(undo=recall_parcel, refusals=())
def send_parcel(what: str) -> str:
    parcels.append(what)
    return what


def test_a_revoked_request_does_not_come_back(sagas: Countermand) -> None:
    agent, config = sagas.wrap(create_agent(Scripted(script=["send_parcel:lamp"]), [send_parcel])), keyed()
    sagas.revoke(report_id(sagas, agent.invoke(GO, config)), by="grace", reason="fraud")
    with pytest.raises(SagaRolledBack, match="fraud"):
        agent.invoke(GO, config)
    assert parcels == []


@pytest.mark.real_temporal
async def test_a_key_outlasts_the_histories_of_all_its_attempts(sagas: Countermand, desk: Desk) -> None:
    config = keyed()
    with pytest.raises(LookupError):
        await sagas.wrap(desk.agent("!")).ainvoke(GO, config)
    agent = sagas.wrap(desk.agent("book:a"))
    first = await agent.ainvoke(GO, config)
    await asyncio.gather(*(forget_history(sagas, report_id(sagas, first)[:-1] + no) for no in "12"))
    assert (await agent.ainvoke(GO, config), desk.made) == (first, ["a"])
    with pytest.raises(IdempotencyError):
        await agent.ainvoke({"messages": ["something else"]}, config)


def test_each_principal_has_its_own_keys(sagas: Countermand, desk: Desk) -> None:
    @dataclass
    class Context:
        user: str
        tenant: str = "default"

    agent = sagas.wrap(
        cast("Any", create_agent(Obedient(script=()), [desk.book], context_schema=Context)),
        principal=lambda run: Principal(user=run.context.user, tenant=run.context.tenant),
    )
    config = keyed()
    users: Any = {"a": {"user": "ada"}, "b": Context("eve"), "c": Context("ada", "acme")}
    for what, context in [*users.items()] * 2:
        assert agent.invoke({"messages": [f"book:{what}"]}, config, context=context)["messages"][0].text[-1] == what
    assert desk.made == ["a", "b", "c"]


class Ticket(BaseModel):
    number: int


def test_a_result_keeps_its_classes_and_loses_its_secrets(sagas: Countermand, desk: Desk) -> None:
    @after_agent
    def answer(_state: object, _runtime: object) -> dict[str, object]:
        return {"structured_response": Ticket(number=7)}

    request: Any = {"messages": ["pay with 4242 4242 4242 4242"]}
    agent, config = sagas.wrap(desk.agent("book:a", middleware=[answer])), keyed()
    agent.invoke(request, config)
    again = agent.invoke(request, config)
    assert (again["structured_response"], "4242 4242" in again["messages"][0].text) == (Ticket(number=7), False)
    # As in another process, which has not seen the class in this place.
    assert sagas.wrap(desk.agent(middleware=[answer])).invoke(request, config)["structured_response"].number == 7


def test_an_entrypoint_is_run_once(sagas: Countermand, desk: Desk) -> None:
    @entrypoint()
    def order(what: str) -> tuple[str, int]:
        return what, desk.book(what)["number"]

    wrapped, config = sagas.wrap(order), keyed()
    assert ([wrapped.invoke("a", config) for _ in range(2)], desk.made) == ([("a", 0)] * 2, ["a"])


def test_the_limits_of_a_session_hold_for_runs_with_keys(sagas: Countermand) -> None:
    def price(_call: Call) -> Money:
        return Money(amount=60, currency="eur")

    desk = Desk(price=price, alternatives=[])
    policy = Policy(limits=Limits(session=Limit(money=Money(amount=100, currency="eur"))))
    graph = cast("Any", create_agent(Obedient(script=()), [desk.book], checkpointer=InMemorySaver()))
    agent = sagas.wrap(graph, policy=policy)
    for what in "ab":
        agent.invoke({"messages": [f"book:{what}"]}, keyed(thread_id="1"))
    assert desk.made == ["a"]


@pytest.fixture
def wired() -> list[str]:
    return []


@pytest.fixture
def wire(wired: list[str]) -> Any:
    @irreversible(refusals=())
    def wire(what: str) -> str:
        wired.append(what)
        return "sent"

    return wire


def test_a_repeat_of_an_interrupted_request_gets_its_question(sagas: Countermand, wire: Any, wired: list[str]) -> None:
    agent = sagas.wrap(
        create_agent(Scripted(script=["wire:1", "wire:2"]), [wire], checkpointer=InMemorySaver()),
        principal=Principal(user="ada"),
    )
    config = keyed(thread_id="1")
    first = agent.invoke(GO, config)
    assert agent.invoke(GO, config) == first
    with pytest.raises(CountermandError, match="waits to be resumed"):
        agent.invoke(GO, keyed(config["configurable"]["idempotency_key"], thread_id="2"))
    agent.invoke(Command(resume=APPROVE), config)
    last = agent.invoke(answering(agent, Command(resume=APPROVE)), config)
    assert (agent.invoke(GO, config), wired) == (last, ["1", "2"])


@pytest.mark.parametrize("script", [["wire:100", "wire:9000"], ["wire:100 wire:9000"]], ids=["two tasks", "one task"])
@pytest.mark.parametrize("by", ["key", "interrupt id"])
def test_a_repeated_approval_does_not_approve_the_next_call(
    sagas: Countermand, wire: Any, wired: list[str], script: list[str], by: str
) -> None:
    def model(state: MessagesState) -> dict[str, object]:
        return {"messages": [Scripted(script=script).invoke(state["messages"])]}

    graph: Any = StateGraph(MessagesState).add_node(model).add_node("tools", ToolNode([wire]))
    graph.add_edge(START, "model").add_edge("tools", "model")
    graph.add_conditional_edges("model", lambda state: "tools" if state["messages"][-1].tool_calls else "__end__")
    agent, thread = sagas.wrap(graph.compile(InMemorySaver())), {"configurable": {"thread_id": "1"}}
    (question,) = agent.invoke(GO, thread)["__interrupt__"]
    answer = (APPROVE, keyed(thread_id="1")) if by == "key" else ({question.id: APPROVE}, thread)
    (first,) = agent.invoke(Command(resume=answer[0]), answer[1])["__interrupt__"]
    if by == "interrupt id" and first.id == question.id:
        pytest.skip("this LangGraph gives all questions of a task the same id")
    (again,) = agent.invoke(Command(resume=answer[0]), answer[1])["__interrupt__"]
    assert (again.value, wired) == (first.value, [question.value["action_requests"][0]["args"]["what"]])


async def test_a_repeated_block_gets_the_recorded_results(sagas: Countermand, desk: Desk) -> None:
    key, seen = uuid.uuid4().hex, list[object]()
    for _ in range(2):
        async with sagas.transaction(idempotency_key=key) as saga:
            results = [await asyncio.to_thread(desk.book, what) for what in "aab"]
        seen += [(saga.id, saga.report and saga.report.state, results), saga.is_repeat]
    assert (seen, desk.made) == ([seen[0], False, seen[0], True], ["a", "a", "b"])


class SoldOut(Exception):
    def __init__(self, left: int) -> None:
        super().__init__("sold out")
        self.left = left


@pytest.mark.parametrize("form", ["raised", "returned", "by the policy"])
def test_a_repeated_block_gets_each_refusal_in_its_own_form(sagas: Countermand, desk: Desk, form: str) -> None:
    requests: list[str] = []

    @compensable(undo=lambda _: None, optional=True, refusals=[SoldOut, lambda call: "error" in call.result])
    def upgrade(what: str) -> dict[str, str]:
        requests.append(what)
        if form == "raised":
            raise SoldOut(left=2)
        return {"error": "sold out"}

    def order() -> object:
        policy = Policy(tools=("book",) if form == "by the policy" else None)
        with sagas.transaction(idempotency_key=key, policy=policy):
            desk.book("seat")
            try:
                return upgrade("seat")
            except (SoldOut, ToolRefused) as error:
                return type(error), str(error), vars(error)

    key = uuid.uuid4().hex
    first = order()

    assert order() == first
    assert (desk.booked, requests) == (["seat"], [] if form == "by the policy" else ["seat"])


def test_a_graph_in_a_repeated_block_keeps_its_thread_connected(sagas: Countermand, desk: Desk) -> None:
    agent, key = sagas.wrap(desk.agent("book:a", checkpointer=InMemorySaver())), uuid.uuid4().hex
    for _ in range(2):
        with sagas.transaction(idempotency_key=key):
            agent.invoke(GO, THREAD)
    report = sagas.report(agent, THREAD)
    assert (desk.made, report and report.state) == (["a"], SagaState.COMMITTED)


@pytest.mark.parametrize("calls", ["a", "ac", "abb"])
def test_a_block_with_other_calls_is_an_error(sagas: Countermand, desk: Desk, calls: str) -> None:
    def order(items: str) -> None:
        with sagas.transaction(idempotency_key=key):
            for what in items:
                desk.book(what)

    key = uuid.uuid4().hex
    order("ab")
    with pytest.raises(IdempotencyError):
        order(calls)
    assert desk.booked == ["a", "b"]


def test_a_key_that_could_not_be_honored_is_refused(sagas: Countermand, desk: Desk) -> None:
    agent = desk.agent("book:a", checkpointer=InMemorySaver())
    with pytest.raises(ValueError, match="pass a text"):
        sagas.wrap(chain(lambda _: None)).invoke(GO, {"configurable": {"idempotency_key": 7}})
    with pytest.raises(ValueError, match="keep_open"):
        sagas.wrap(agent, keep_open=timedelta(minutes=1)).invoke(GO, keyed(thread_id="1"))
    with pytest.raises(ValueError, match="one idempotency_key"), sagas.transaction():
        sagas.wrap(agent).invoke(GO, keyed(thread_id="1"))
    assert desk.made == []


def test_a_request_that_was_resumed_without_its_key_is_not_run_again(sagas: Countermand, desk: Desk) -> None:
    outages = [ConnectionError()]

    def node(_state: object) -> None:
        if outages:
            raise outages.pop()
        desk.book("seat")

    graph = sagas.wrap(chain(node, checkpointer=InMemorySaver()))
    thread: Any = {"configurable": {"thread_id": "resumed"}}
    delivery: Any = {"configurable": {"thread_id": "resumed", "idempotency_key": uuid.uuid4().hex}}
    with pytest.raises(ConnectionError):
        graph.invoke(GO, delivery)

    graph.invoke(None, thread)
    graph.invoke(GO, delivery)

    assert desk.made == ["seat"]


def test_a_key_leaves_an_uploaded_file_unread(sagas: Countermand, desk: Desk) -> None:
    @entrypoint()
    def upload(file: io.StringIO) -> None:
        desk.book(file.read())

    config: Any = {"configurable": {"idempotency_key": uuid.uuid4().hex}}
    sagas.wrap(upload).invoke(io.StringIO("invoice"), config)
    with pytest.raises(IdempotencyError):
        sagas.wrap(upload).invoke(io.StringIO("receipt"), config)

    assert desk.booked == ["invoice"]


def test_a_keyed_copy_of_an_answer_does_not_answer_its_nodes_next_question(sagas: Countermand, desk: Desk) -> None:
    """The run has no saga yet, and LangGraph 1.2.9 gives both questions one id."""

    def node(_state: object) -> None:
        desk.book(f"{interrupt('Where?')} {interrupt('When?')}")

    def keyed(key: str) -> Any:
        return {"configurable": {**THREAD["configurable"], "idempotency_key": key}}

    graph = sagas.wrap(chain(node, checkpointer=InMemorySaver()))
    graph.invoke(GO, THREAD)
    for answer in ("Rome", "Rome", "today"):
        graph.invoke(Command(resume=answer), keyed(answer))

    assert desk.made == ["Rome today"]
