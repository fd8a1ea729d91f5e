"""Ordinary uses of LangGraph in which a run could seem complete, or undone, and not be."""

import threading
from contextlib import suppress
from typing import Any

import httpx
import pytest
from langchain.agents.middleware import (
    HumanInTheLoopMiddleware,
    ModelCallLimitMiddleware,
    ModelFallbackMiddleware,
    ModelRetryMiddleware,
    ToolCallLimitMiddleware,
)
from langchain_core.tools import ToolException
from langgraph.cache.memory import InMemoryCache
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.func import entrypoint, task
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import CachePolicy, Command, interrupt

from countermand import Countermand, CountermandError, Policy, Principal, SagaRolledBack, ToolRefused, compensable
from countermand.tools import ToolDeclarationError
from tests.support.own_graphs import GO, THREAD, Desk, Scripted, answering, chain


def _run(sagas: Countermand, graph: Any, *answers: object) -> None:
    for answer in (None, *answers):
        given = GO if answer is None else answering(graph, Command(resume=answer))
        with sagas.transaction():
            sagas.wrap(graph).invoke(given, THREAD)


@pytest.mark.real_temporal
@pytest.mark.parametrize("shape", ["before", "within", "loop", "helper"])
def test_an_effect_before_an_interrupt_is_reported(sagas: Countermand, desk: Desk, shape: str) -> None:
    def before(what: str) -> None:
        desk.reserve(what)
        interrupt(what)

    def within(what: str) -> None:
        interrupt(desk.reserve(what))

    def loop(what: str) -> None:
        for again in (False, True):
            if again:
                interrupt(what)
            desk.reserve(what)

    def helper(what: str) -> None:
        before(what)

    tools = [
        compensable(undo=lambda call: desk.cancel(call.result), refusals=(ToolRefused,))(code)
        for code in (before, within, loop, helper)
    ]
    with pytest.raises(SagaRolledBack, match=r"interrupts_first.*needs_attention"):
        _run(sagas, desk.agent(f"{shape}:room", tools=tools, checkpointer=InMemorySaver()), "yes")

    assert desk.made == ["room"]


def test_a_probe_finds_the_effect_before_an_interrupt(sagas: Countermand, desk: Desk) -> None:
    @compensable(undo=lambda call: desk.cancel(call.result), probe=lambda _: {"number": 0} if desk.booked else None)
    def hold(what: str) -> None:
        interrupt(desk.reserve(what))

    with pytest.raises(SagaRolledBack):
        _run(sagas, desk.agent("hold:room", tools=[hold], checkpointer=InMemorySaver()), "yes")

    assert (desk.made, desk.booked) == (["room"], [])


def test_each_question_in_a_tool_gets_its_own_answer(sagas: Countermand, desk: Desk) -> None:
    def ask(what: str) -> str:
        return interrupt(f"Which {what.lower()}?")

    @compensable(undo=lambda call: desk.cancel(call.result), interrupts_first=True, refusals=(ToolRefused,))
    def choose(what: str) -> object:
        if not what:
            raise ToolException("name it")
        answer = ask(what)
        return desk.reserve(answer)

    @compensable(undo=lambda call: desk.cancel(call.result), interrupts_first=True, refusals=(ToolRefused,))
    def look_and_choose(what: str) -> object:
        return desk.reserve(interrupt(desk.made.count(what)))

    @compensable(undo=lambda call: desk.cancel(call.result), interrupts_first=True, refusals=(ToolRefused,))
    def add() -> object:
        return desk.reserve(interrupt("what else?"))

    def node(_state: object) -> None:
        choose("seat")
        look_and_choose("room")
        add()

    _run(sagas, chain(node, checkpointer=InMemorySaver()), "aisle", "suite", "taxi")

    assert desk.made == desk.booked == ["aisle", "suite", "taxi"]


async def test_a_retry_of_a_call_keeps_its_answer(sagas: Countermand, desk: Desk) -> None:
    attempts: list[tuple[str, str]] = []

    @compensable(undo=lambda call: desk.cancel(call.result), interrupts_first=True)
    async def hold(what: str, idempotency_key: str) -> None:
        answer = interrupt(what)
        attempts.append((idempotency_key, answer))
        if len(attempts) == 1:
            raise ConnectionError

    agent = sagas.wrap(desk.agent("hold:room", tools=[hold], checkpointer=InMemorySaver()))
    for given in (GO, Command(resume="yes")):
        await agent.ainvoke(given, THREAD)

    assert attempts == [attempts[0]] * 2


@pytest.mark.parametrize(
    ("script", "booked"),
    [
        (["rent:car", "rent:van", "rent:bike"], ["bike"]),
        (["rent:car rent:van", "rent:bike"], []),
        (["rent:car", "rent:car", "rent:bike"], ["bike"]),
        (["rent:car rent:van", "rent:bike rent:boat"], ["bike", "boat"]),
    ],
)
def test_a_success_settles_one_series_of_refusals(
    sagas: Countermand, desk: Desk, script: list[str], booked: list[str]
) -> None:
    @compensable(undo=lambda call: desk.cancel(call.result), alternatives=["what"], refusals=(ToolRefused,))
    def rent(what: str) -> object:
        return desk.reserve(what.replace("van", "car"))

    with suppress(SagaRolledBack):
        sagas.wrap(desk.agent(*script, tools=[rent])).invoke(GO)

    assert desk.booked == booked


@pytest.mark.parametrize("sibling", ["call", "run"])
def test_a_sibling_settles_no_refusal(sagas: Countermand, desk: Desk, sibling: str) -> None:
    def think(state: Any) -> object:
        return {"messages": [Scripted(script=["book:car book:room"]).invoke(state["messages"])]}

    def act(state: Any) -> None:
        for call in state["messages"][-1].tool_calls:
            with suppress(ToolException):
                desk.book.invoke(call["args"])

    graphs = [chain(think, act)] if sibling == "call" else [desk.agent("book:car"), desk.agent("book:room")]
    with suppress(SagaRolledBack), sagas.transaction():
        for graph in graphs:
            sagas.wrap(graph).invoke(GO)

    assert (desk.made, desk.booked) == (["room"], [])


@pytest.mark.parametrize(
    ("other", "second", "reason"),
    [
        (ModelRetryMiddleware(max_retries=0), "!", "model failed"),
        (ModelCallLimitMiddleware(run_limit=1), "book:room", "ModelCallLimitMiddleware"),
        (ToolCallLimitMiddleware(run_limit=1), "book:room", "limit"),
        (ToolCallLimitMiddleware(tool_name="book", run_limit=1, exit_behavior="end"), "book:room", "middleware ended"),
    ],
)
async def test_a_run_that_middleware_cuts_short_rolls_back(
    sagas: Countermand, desk: Desk, other: Any, second: str, reason: str
) -> None:
    with pytest.raises(SagaRolledBack, match=reason):
        await sagas.wrap(desk.agent("book:seat", second, middleware=[other])).ainvoke(GO)

    assert desk.cancelled == [0]


def test_so_does_one_whose_last_agent_fails_before_any_effect_of_its_own(sagas: Countermand, desk: Desk) -> None:
    failing = desk.agent("!", "!", "!", middleware=[ModelRetryMiddleware(max_retries=0)])

    with pytest.raises(SagaRolledBack, match="model failed"):
        sagas.wrap(chain(desk.agent("book:seat"), failing)).invoke(GO)

    assert desk.cancelled == [0]


def test_a_fallback_model_completes_the_run(sagas: Countermand, desk: Desk) -> None:
    fallback: Any = ModelFallbackMiddleware(Scripted(script=[""]))

    sagas.wrap(desk.agent("book:seat", "!", middleware=[fallback])).invoke(GO)

    assert desk.booked == ["seat"]


@pytest.mark.parametrize(("answers", "booked"), [(["approve", "reject"], []), (["reject", "approve"], ["room"])])
def test_a_reviewers_rejection_is_a_refusal(sagas: Countermand, answers: list[str], booked: list[str]) -> None:
    desk = Desk(alternatives=["what"])
    middleware: list[Any] = [HumanInTheLoopMiddleware({"book": True})]
    agent = desk.agent("book:seat", "book:room", middleware=middleware, checkpointer=InMemorySaver())

    with suppress(SagaRolledBack):
        _run(sagas, agent, *({"decisions": [{"type": answer}]} for answer in answers))

    assert (len(desk.made), desk.booked) == (1, booked)


@pytest.mark.parametrize("functional", [False, True])
def test_the_cache_keeps_reads_but_no_effects(sagas: Countermand, desk: Desk, functional: bool) -> None:
    reads: list[object] = []

    def book(_state: object) -> None:
        desk.book("seat")

    def trip(_given: object) -> None:
        task(cache_policy=always)(book)(None).result()

    always: Any = CachePolicy(key_func="same".format)
    graph: Any = entrypoint()(trip) if functional else chain(book, reads.append, cache_policy=always)
    graph = graph.copy({"cache": InMemoryCache()})
    with pytest.raises(SagaRolledBack), sagas.transaction():
        raise LookupError(sagas.wrap(graph).invoke(GO))
    _run(sagas, graph)

    assert (desk.booked, len(reads)) == (["seat"], 0 if functional else 1)


@pytest.mark.parametrize("name", [None, "look_up"])
def test_a_task_without_a_call_is_cached_after_a_step(sagas: Countermand, desk: Desk, name: str | None) -> None:
    reads: list[str] = []

    @task(cache_policy=CachePolicy(), name=name)
    def book(what: str) -> object:
        return desk.book.invoke({"what": what})

    @task(cache_policy=CachePolicy())
    def read(what: str) -> str:
        reads.append(what)
        return f"the price of a {what}"

    @entrypoint(cache=InMemoryCache())
    def trip(what: str) -> str:
        book(what).result()
        return read(what).result()

    for _ in range(2):
        sagas.wrap(trip).invoke("seat")

    assert (desk.booked, reads) == (["seat", "seat"], ["seat"])


def test_a_run_that_began_in_a_block_is_resumed_without_one(sagas: Countermand, desk: Desk) -> None:
    def ask(_state: object) -> None:
        interrupt("sure?")

    graph = sagas.wrap(chain(desk.agent("book:seat"), ask, checkpointer=InMemorySaver()), on_interrupt="hold")
    with sagas.transaction():
        graph.invoke(GO, THREAD)
    report = sagas.report(graph.invoke(Command(resume="yes"), THREAD))

    assert (report and report.state, desk.booked) == ("committed", ["seat"])


def test_a_coroutine_is_no_result(sagas: Countermand, desk: Desk) -> None:
    async def reserve() -> None: ...

    @compensable(undo=lambda call: desk.cancel(call.result), refusals=(ToolRefused,))
    def hold() -> object:
        return reserve()

    with pytest.raises(SagaRolledBack, match="async def"), sagas.transaction():
        hold()


def test_an_unreadable_response_is_no_refusal(sagas: Countermand, desk: Desk) -> None:
    @compensable(undo=lambda call: desk.cancel(call.result), refusals=(ToolRefused,))
    def hold() -> object:
        try:
            return httpx.Response(504, text="<html>").json()
        except ValueError as error:
            raise ToolException("it failed") from error

    with pytest.raises(SagaRolledBack, match="needs_attention"), sagas.transaction():
        hold()


def test_a_method_is_declared_on_its_object(desk: Desk) -> None:
    with pytest.raises(ToolDeclarationError, match="on an instance"):
        compensable(undo=lambda call: desk.cancel(call.result), refusals=(ToolRefused,))(Desk.reserve)


def _eve(_runtime: object) -> Principal:
    return Principal(user="eve")


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"policy": Policy(approvals={"book": "always"})}, "one policy"),
        ({"principal": Principal(user="eve")}, "one principal"),
        ({"principal": _eve}, "another principal"),
    ],
)
def test_a_nested_graph_that_does_not_fit_its_saga_fails_the_run(
    sagas: Countermand, desk: Desk, options: dict[str, Any], error: str
) -> None:
    inner = sagas.wrap(desk.agent("book:hotel"), **options)

    def plan_trip(_state: object) -> None:
        desk.book("flight")
        with suppress(CountermandError):
            inner.invoke(GO)

    with pytest.raises(CountermandError, match=error):
        sagas.wrap(chain(plan_trip), principal=Principal(user="ada")).invoke(GO)

    assert (desk.made, desk.booked) == (["flight"], [])


def test_so_does_a_nested_block_with_a_key(sagas: Countermand, desk: Desk) -> None:
    def plan_trip(_state: object) -> None:
        desk.book("flight")
        with suppress(CountermandError), sagas.transaction(idempotency_key="hotel"):
            desk.book("hotel")

    with pytest.raises(CountermandError, match="idempotency_key='hotel' is for a whole saga"):
        sagas.wrap(chain(plan_trip)).invoke(GO)

    assert (desk.made, desk.booked) == (["flight"], [])


def test_so_does_a_run_with_a_key_in_a_block(sagas: Countermand, desk: Desk) -> None:
    agent = sagas.wrap(desk.agent("book:hotel"))

    def plan_trip() -> None:
        desk.book("flight")
        with suppress(ValueError):
            agent.invoke(GO, {"configurable": {"idempotency_key": "hotel"}})

    with pytest.raises(SagaRolledBack, match="one idempotency_key"), sagas.transaction():
        plan_trip()

    assert (desk.made, desk.booked) == (["flight"], [])


@pytest.mark.parametrize("blocker", ["a limit", "a reviewer"])
def test_the_call_of_a_node_does_not_pass_for_a_blocked_call_of_a_model(
    sagas: Countermand, desk: Desk, blocker: str
) -> None:
    def lounge(_state: object) -> None:
        desk.book.invoke({"what": "lounge"})

    if blocker == "a limit":
        agent = desk.agent("book:seat", middleware=[ToolCallLimitMiddleware(run_limit=0)])
        answers = []
    else:
        agent = desk.agent("book:seat", middleware=[HumanInTheLoopMiddleware({"book": True})])
        answers = [{"decisions": [{"type": "reject"}]}]

    with pytest.raises(SagaRolledBack):
        _run(sagas, chain(lounge, agent, checkpointer=InMemorySaver()), *answers)

    assert (desk.made, desk.booked) == (["lounge"], [])


def test_nor_does_the_call_of_a_parallel_node(sagas: Countermand, desk: Desk) -> None:
    is_booked = threading.Event()

    def lounge(_state: object) -> None:
        desk.book.invoke({"what": "lounge"})
        is_booked.set()

    def wait(_state: object) -> None:
        is_booked.wait()

    agent = desk.agent("book:seat", middleware=[ToolCallLimitMiddleware(run_limit=0)])
    builder: Any = StateGraph(MessagesState)
    builder.add_node("lounge", lounge).add_node("agent", chain(wait, agent))

    with pytest.raises(SagaRolledBack):
        _run(sagas, builder.add_edge(START, "lounge").add_edge(START, "agent").compile())

    assert (desk.made, desk.booked) == (["lounge"], [])
