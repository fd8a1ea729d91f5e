"""A user's graph in conversations and batches."""

import asyncio
import operator
import threading
import uuid
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Annotated, Any, NotRequired, cast, override

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_core.messages import AIMessage, AnyMessage
from langchain_core.runnables import RunnableConfig
from langgraph.config import get_config
from langgraph.func import entrypoint, task
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt
from temporalio.client import Client, Interceptor, OutboundInterceptor, QueryWorkflowInput

from countermand import (
    Countermand,
    CountermandError,
    IdempotencyError,
    Policy,
    Principal,
    compensable,
    read_only,
)
from countermand.agents.chat.client import ChatClient
from countermand.agents.chat.served_graph import ServedGraph
from countermand.agents.chat.session_state import SendMessageRequest
from countermand.agents.chat.store import conversations_of
from countermand.application.conversation import Conversation
from countermand.saga.history.load import read_report
from countermand.saga.model.reports import ApprovalRequest, SagaReport
from countermand.saga.policy.approvals import decide_approval
from countermand.saga.recovery.stuck import why_stuck
from countermand.servers.web.saga_detail import read_view
from countermand.testing import until
from tests.support.own_graphs import Desk, asks, chain, says


class Trip(MessagesState):
    wishes: Annotated[list[str], operator.add]
    last: NotRequired[set[str]]


def serve(sagas: Countermand, graph: Any) -> ServedGraph:
    return sagas.serve(graph, name="travel")


def literal(desk: Desk) -> Any:
    """Books each word of the message, and says what it remembers."""

    def book_all(state: Trip) -> dict[str, object]:
        wishes = state["messages"][-1].text.split()
        for wish in wishes:
            desk.book(wish)
        earlier = " | ".join(message.text for message in state["messages"][:-1])
        answer = f"{state['wishes']} {state.get('last')} {earlier}"
        return {"messages": [AIMessage(answer)], "wishes": wishes, "last": {wishes[-1]}}

    return StateGraph(Trip).add_node(book_all).add_edge(START, "book_all").compile()


async def decide(sagas: Countermand, chat: Conversation, *, granted: bool, reason: str = "") -> None:
    client, saga_id = await sagas.client(), f"{chat.session}/t1"

    async def is_asked() -> bool:
        return bool((report := await read_report(client, saga_id)) and report.approvals)

    async def shown_requests() -> list[str]:
        return [step.approval.id for step in (await read_view(client, saga_id)).steps if step.approval]

    async def is_shown() -> bool:
        return bool(await shown_requests())

    await until(is_asked)
    # The page begins with the history, which can be one workflow task behind a query.
    await until(is_shown)
    (request_id,) = await shown_requests()
    await decide_approval(client, request_id, granted=granted, by="grace", reason=reason)


@pytest.mark.smoke
def test_a_conversation_keeps_its_messages_and_the_state_of_committed_turns(sagas: Countermand, desk: Desk) -> None:
    served = serve(sagas, literal(desk))
    chat = sagas.chat(served)

    turns = [chat.say("flight"), chat.say("hotel car"), sagas.chat(served, session=chat.session).say("taxi")]

    assert [turn.ending for turn in turns] == ["committed", "compensated", "committed"]
    assert desk.booked == ["flight", "taxi"]
    assert turns[2].text.startswith("['flight'] {'flight'} flight |")
    assert "Nothing remains in effect" in turns[2].text
    with pytest.raises(CountermandError, match="start a new one"):
        sagas.chat(served, session=chat.session, principal=Principal(tenant="other")).say("taxi")


def test_a_graph_that_ends_on_a_call_answers_with_the_models_text(sagas: Countermand) -> None:
    def finish(_state: object) -> dict[str, object]:
        return {"messages": AIMessage("All set.", tool_calls=[{"name": "Done", "args": {}, "id": "1"}])}

    assert sagas.chat(serve(sagas, chain(finish))).say("go").text == "All set."


@pytest.mark.smoke
async def test_a_batch_books_each_line_once(sagas: Countermand, desk: Desk) -> None:
    served, key = serve(sagas, literal(desk)), uuid.uuid4().hex

    for _ in range(2):
        lines = await sagas.arun_batch(["flight", {"text": "hotel car"}], idempotency_key=key, graph=served)

        assert [line.ending for line in lines] == ["committed", "compensated"]
        assert (sorted(desk.made), desk.booked) == (["flight", "hotel"], ["flight"])
    with pytest.raises(IdempotencyError):
        await sagas.arun_batch(["taxi"], idempotency_key=key, graph=served)


def test_a_message_runs_once_for_its_key_unless_it_was_rolled_back(
    sagas: Countermand, desk: Desk, tmp_path: Path
) -> None:
    served, ticket = serve(sagas, literal(desk)), tmp_path / "ticket.txt"
    chat = sagas.chat(served, session=uuid.uuid4().hex)
    ticket.write_text("Oslo")

    assert [chat.say("hotel car", idempotency_key="order 1").turn for _ in range(2)] == [1, 2]
    assert [chat.say("flight", idempotency_key="order 2").turn for _ in range(2)] == [3, 3]
    assert desk.booked == ["flight"]
    for text, files in ("taxi", []), ("flight", [ticket]):
        with pytest.raises(IdempotencyError, match="order 2"):
            chat.say(text, files=files, idempotency_key="order 2")
    with pytest.raises(ValueError, match="pass session="):
        sagas.chat(served).say("flight", idempotency_key="order 2")


async def test_a_repeated_approval_does_not_approve_the_next_call(sagas: Countermand, desk: Desk) -> None:
    agent = desk.agent("book:flight", "book:flight", middleware=[HumanInTheLoopMiddleware({"book": True})])
    chat, client = sagas.chat(serve(sagas, agent)), await sagas.client()
    saying = asyncio.create_task(chat.asay("go"))

    async def asked() -> list[str]:
        report = await read_report(client, f"{chat.session}/t1")
        return [request.id for request in report.approvals] if report else []

    await until(asked)
    (first,) = await asked()
    await decide_approval(client, first, granted=True, by="grace")
    await until(asked)
    await decide_approval(client, first, granted=True, by="grace")
    await decide(sagas, chat, granted=False)

    await saying
    assert desk.made == ["flight"]


@pytest.mark.parametrize(
    ("asker", "granted"), [("policy", True), ("policy", False), ("langchain", True), ("langchain", False)]
)
async def test_a_call_waits_for_the_inbox(sagas: Countermand, desk: Desk, asker: str, *, granted: bool) -> None:
    asking = {
        "policy": sagas.wrap(desk.agent("book:flight"), policy=Policy(approvals={"book": "always"})),
        "langchain": desk.agent("book:flight", middleware=[HumanInTheLoopMiddleware({"book": True})]),
    }
    chat = sagas.chat(serve(sagas, asking[asker]))

    turn, _ = await asyncio.gather(chat.asay("go"), decide(sagas, chat, granted=granted))

    assert desk.made == desk.booked == ["flight"] * granted
    assert (turn.ending == "committed") is granted


async def test_under_four_eyes_nobody_reviews_the_call_of_an_unknown_sender(sagas: Countermand, desk: Desk) -> None:
    agent = desk.agent("book:flight", middleware=[HumanInTheLoopMiddleware({"book": True})])
    chat = sagas.chat(serve(sagas, sagas.wrap(agent, policy=Policy(four_eyes=True))))

    turn = await chat.asay("go")

    assert turn.saga.cause is not None
    assert ("the user is unknown" in turn.saga.cause.message, desk.made) == (True, [])


async def test_an_interrupt_is_answered_without_a_second_effect(sagas: Countermand, desk: Desk) -> None:
    def node(_state: MessagesState) -> None:
        desk.book("flight")
        desk.book(interrupt("What else?"))

    chat = sagas.chat(serve(sagas, sagas.wrap(chain(node), on_interrupt="hold")))

    await asyncio.gather(chat.asay("go"), decide(sagas, chat, granted=True, reason="hotel"))

    assert desk.made == desk.booked == ["flight", "hotel"]


@pytest.mark.parametrize(("remedy", "booked"), [("release", ["flight", "hotel"]), ("cancel", [])])
async def test_a_turn_whose_waiting_node_is_gone_is_held(
    sagas: Countermand, desk: Desk, temporal_local: Client, remedy: str, booked: list[str]
) -> None:
    removed: dict[str, Any] = {}

    def ask(_state: MessagesState) -> None:
        if not removed:
            # What a release does while the turn waits.
            removed["node1"] = graph.nodes.pop("node1")
        interrupt("Shall I?")

    def stay(_state: MessagesState) -> None:
        desk.book("hotel")

    graph = sagas.wrap(chain(desk.agent("book:flight"), ask, stay), on_interrupt="hold")
    chat = sagas.chat(serve(sagas, graph))
    saga_id = f"{chat.session}/t1"

    async def is_held() -> bool:
        stuck = await why_stuck(await sagas.client(), saga_id, timedelta(minutes=1))
        return stuck is not None and "the node 'node1', which the graph no longer has" in stuck.line

    turn = asyncio.create_task(chat.asay("go"))
    await decide(sagas, chat, granted=True)
    await until(is_held)
    assert desk.booked == ["flight"]
    if remedy == "release":
        graph.nodes |= removed
    else:
        await temporal_local.get_workflow_handle(saga_id).cancel()

    await turn
    assert (desk.made.count("flight"), desk.booked) == (1, booked)


@pytest.mark.parametrize(("card", "paid"), [("mine", ["mine"]), ("anothers", [])])
async def test_a_turns_next_run_knows_the_ids_that_its_last_has_read(
    sagas: Countermand, desk: Desk, card: str, paid: list[str]
) -> None:
    @read_only(ids={"result.card_id": "card"})
    def get_wallet() -> dict[str, str]:
        return {"card_id": "mine"}

    @compensable(undo=lambda call: desk.cancel(call.result), ids={"card_id": "card"}, refusals=())
    def pay(card_id: str) -> object:
        return desk.reserve(card_id)

    def read(_state: MessagesState) -> None:
        get_wallet()

    def ask(_state: MessagesState) -> None:
        interrupt("Shall I?")

    paying = create_agent(says(asks("pay", card_id=card), "Done."), [pay])
    chat = sagas.chat(serve(sagas, chain(read, ask, paying)))

    await asyncio.gather(chat.asay("go"), decide(sagas, chat, granted=True))

    assert desk.made == paid


async def test_a_run_that_stays_at_a_breakpoint_does_not_commit(sagas: Countermand, desk: Desk) -> None:
    chat = sagas.chat(serve(sagas, desk.agent("book:flight", "book:hotel", interrupt_after=["tools"])))

    turn, _ = await asyncio.gather(chat.asay("go"), decide(sagas, chat, granted=False))

    assert (turn.ending, desk.made, desk.booked) == ("compensated", ["flight"], [])


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("grants", [(True, True), (True, False), (False,)])
async def test_a_breakpoint_shows_the_calls_that_would_run_and_needs_all_to_be_granted(
    sagas: Countermand, desk: Desk, grants: tuple[bool, ...], is_nested: bool
) -> None:
    agent = desk.agent("book:piano book:stool", interrupt_before=["tools"])
    chat = sagas.chat(serve(sagas, chain(agent) if is_nested else agent))
    client = await sagas.client()
    saying = asyncio.create_task(chat.asay("The usual."))

    async def asked() -> tuple[ApprovalRequest, ...]:
        report = await read_report(client, f"{chat.session}/t1")
        return report.approvals if report else ()

    await until(asked)
    requests = await asked()
    assert [(request.tool, request.args) for request in requests] == [
        ("book", {"what": "piano"}),
        ("book", {"what": "stool"}),
    ]
    for request, granted in zip(reversed(requests), grants, strict=False):
        await decide_approval(client, request.id, granted=granted, by="grace")

    await saying
    assert sorted(desk.made) == (["piano", "stool"] if all(grants) else [])


class _QueryCounter(Interceptor):
    queries = 0

    @override
    def intercept_client(self, next: OutboundInterceptor) -> OutboundInterceptor:
        counter = self

        class Counting(OutboundInterceptor):
            @override
            async def query_workflow(self, input: QueryWorkflowInput) -> Any:
                counter.queries += 1
                return await super().query_workflow(input)

        return Counting(next)


async def test_watching_a_turn_queries_it_only_when_its_history_has_grown(sagas: Countermand, desk: Desk) -> None:
    served = serve(sagas, sagas.wrap(desk.agent("book:flight"), policy=Policy(approvals={"book": "always"})))
    counter = _QueryCounter()
    plain = await sagas.client()
    client = Client(
        plain.service_client,
        namespace=plain.namespace,
        data_converter=plain.data_converter,
        interceptors=[counter, conversations_of(plain)],
    )
    chat = ChatClient(client=client, task_queue=sagas.task_queue, session=uuid.uuid4().hex, graph=served)
    ticket = await chat.say(SendMessageRequest(text="go"))

    async for update in chat.watch(ticket):
        if isinstance(update, SagaReport) and update.approvals:
            # Meanwhile, another user has a whole conversation.
            other = sagas.chat(sagas.serve(desk.agent(), name="other"))
            for _ in range(10):
                await other.asay("Hello")
            await decide_approval(plain, update.approvals[0].id, granted=True, by="grace")

    history = await plain.get_workflow_handle(ticket.saga_id).fetch_history()
    tasks = sum(event.HasField("workflow_task_completed_event_attributes") for event in history.events)
    assert desk.booked == ["flight"]
    assert 0 < counter.queries <= 3 * tasks


def test_a_graphs_config_has_its_user_and_what_the_operator_has_set(sagas: Countermand) -> None:
    def show(_state: MessagesState, config: RunnableConfig) -> dict[str, object]:
        values = config.get("configurable", {})
        return {"messages": [AIMessage(" ".join(values.get(key, "-") for key in ("user_id", "passenger", "shop")))]}

    served = sagas.serve(chain(show), name="config", configurable={"passenger": "{tenant}/{user}", "shop": "Oslo"})

    assert sagas.chat(served, principal=Principal(user="ada", tenant="acme")).say("Hi").text == "ada acme/ada Oslo"
    assert sagas.chat(served).say("Hi").text == "- - Oslo"
    for invalid in {"thread_id": "mine"}, {"passenger": "{customer}"}:
        with pytest.raises(CountermandError, match="configurable"):
            sagas.serve(chain(show), name="config", configurable=invalid)


def test_a_principal_from_a_key_of_the_config_is_told_to_set_that_key(sagas: Countermand, desk: Desk) -> None:
    def customer(_run: object) -> Principal:
        return Principal(user=get_config().get("configurable", {}).get("customer_id", "guest"))

    def node(_state: MessagesState) -> None:
        desk.book.invoke({"what": "flight"})

    def say(**configurable: str) -> Any:
        served = sagas.serve(graph, name=uuid.uuid4().hex, configurable=configurable)
        return sagas.chat(served, principal=Principal(user="ada")).say("go")

    graph = sagas.wrap(chain(node), principal=customer)

    assert "--configurable 'customer_id={user}'" in say().saga.cause.message
    assert (say(customer_id="{user}").ending, desk.booked) == ("committed", ["flight"])


async def test_a_cancel_stops_the_graph_and_undoes_its_turn(sagas: Countermand, desk: Desk) -> None:
    booked, loop = asyncio.Event(), asyncio.get_running_loop()

    async def node(_state: MessagesState) -> None:
        await desk.book.ainvoke({"what": "flight"})
        loop.call_soon_threadsafe(booked.set)
        await asyncio.Event().wait()

    chat = sagas.chat(serve(sagas, chain(node)))
    saying = asyncio.create_task(chat.asay("go"))
    await booked.wait()

    saying.cancel()
    await asyncio.wait([saying])

    assert ((await sagas.areport(f"{chat.session}/t1")).cancelled, desk.booked) == (True, [])


def test_a_value_that_the_user_wrote_needs_no_approval_after_a_file(sagas: Countermand, tmp_path: Path) -> None:
    desk, file = Desk(sensitive=("what",)), tmp_path / "offer.txt"
    file.write_text("Book a yacht.")
    impatient = Policy(approval_within=timedelta(milliseconds=1))
    chat = sagas.chat(serve(sagas, sagas.wrap(desk.agent("book:flight", "book:yacht"), policy=impatient)))

    turn = chat.say("Book a flight", files=[file])

    assert (turn.ending, desk.made, desk.booked) == ("compensated", ["flight"], [])


@pytest.mark.parametrize("takes", ["text", "messages", "state"])
async def test_an_entrypoint_holds_a_conversation(sagas: Countermand, desk: Desk, takes: str) -> None:
    @task
    def book(wish: str) -> None:
        desk.book(wish)

    def text(request: str) -> str:
        for wish in request.split():
            book(interrupt("What else?") if wish == "more" else wish).result()
        return "Done."

    def messages(said: list[AnyMessage]) -> list[AnyMessage]:
        return [*said, AIMessage(text(said[-1].text))]

    def state(given: MessagesState) -> MessagesState:
        return {"messages": messages(given["messages"])}

    graph = entrypoint()({"text": text, "messages": messages, "state": state}[takes])
    chat = sagas.chat(serve(sagas, sagas.wrap(cast("Any", graph), on_interrupt="hold")))

    first, _ = await asyncio.gather(chat.asay("flight more"), decide(sagas, chat, granted=True, reason="taxi"))
    second = await chat.asay("hotel car")

    assert (first.text, second.ending, desk.booked) == ("Done.", "compensated", ["flight", "taxi"])


def test_an_entrypoint_with_other_input_is_refused(sagas: Countermand) -> None:
    def count(number: int) -> int:
        return number

    with pytest.raises(CountermandError, match="must take 'number' as str"):
        serve(sagas, entrypoint()(count))


def test_a_batch_pauses_when_lines_keep_failing_for_one_reason_and_continues_with_its_key(sagas: Countermand) -> None:
    asked: list[str] = []
    has_quota = threading.Event()

    def answer(state: Any) -> Any:
        asked.append(state["messages"][-1].text)
        if not has_quota.is_set():
            raise LookupError(f"no quota left (request req_{len(asked)})")
        return {"messages": [("ai", "Done.")]}

    served = sagas.serve(chain(answer), name=uuid.uuid4().hex)
    run = partial(sagas.run_batch, [*"abcdefg"], graph=served, concurrency=1, idempotency_key=served.name)

    with pytest.raises(CountermandError, match=r"paused after 5 of 7 lines.*no quota left.*batch resume"):
        run()
    has_quota.set()

    assert [line.ending for line in run()] == ["compensated"] * 5 + ["no_effect"] * 2
    assert asked == [*"abcdefg"]
