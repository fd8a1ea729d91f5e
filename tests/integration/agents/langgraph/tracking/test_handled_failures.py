"""A failure that the application handles, or only returns, does not commit half of the work."""

import asyncio
import subprocess
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, Self, override

import httpx
import pytest
from langchain.agents import create_agent
from langchain_core.language_models import GenericFakeChatModel
from langchain_core.messages import AIMessage, ToolMessage
from langchain_core.runnables import RunnableLambda
from langchain_core.tools import StructuredTool, ToolException
from langgraph import prebuilt
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.func import entrypoint, task
from langgraph.types import Command, interrupt

from countermand import Countermand, CountermandError, SagaRolledBack, SagaState, ToolRefused, compensable
from tests.support.own_graphs import GO, THREAD, Desk, Scripted, chain


def _ignore(_state: object) -> None: ...


@pytest.mark.parametrize("handler", ["node", "subgraph", "timeout", "task", "fallback", "tool"])
async def test_the_effects_of_failed_code_are_undone(sagas: Countermand, desk: Desk, handler: str) -> None:
    def fail(what: object) -> None:
        raise ToolException(what, desk.book("seat"))

    def fail_after_subgraph(state: object) -> None:
        raise LookupError(desk.agent("book:seat").invoke(state))

    async def hang(_state: object) -> None:
        await desk.book.ainvoke({"what": "seat"})
        await asyncio.Event().wait()

    def catch(given: object) -> None:
        with suppress(ToolException):
            task(fail)(given).result()

    undeclared = StructuredTool.from_function(fail, description="Fail.", handle_tool_error=True)
    graphs: dict[str, Any] = {
        "node": chain(fail, error_handler=_ignore),
        "subgraph": chain(fail_after_subgraph, error_handler=_ignore),
        "timeout": chain(hang, error_handler=_ignore, timeout=1),
        "task": entrypoint()(catch),
        "fallback": chain(RunnableLambda(fail).with_fallbacks([RunnableLambda(_ignore)])),
        "tool": desk.agent("fail:trip", tools=[undeclared]),
    }
    with pytest.raises(SagaRolledBack, match="called book failed"):
        async with sagas.transaction():
            await sagas.wrap(graphs[handler]).ainvoke(GO)

    assert desk.booked == []


@pytest.mark.parametrize(("first", "second"), [("seat", "seat"), ("car", "bike")])
def test_an_error_handler_may_finish_the_work(sagas: Countermand, first: str, second: str) -> None:
    desk = Desk(alternatives=["what"])

    def fail(_state: object) -> None:
        raise LookupError(desk.book(first))

    def handle(_state: object) -> None:
        desk.book(second)

    with sagas.transaction():
        sagas.wrap(chain(fail, error_handler=handle)).invoke(GO)

    assert desk.made == desk.booked == [second]


@pytest.mark.parametrize("what", ["room", "car"])
def test_a_failure_is_remembered_over_an_interrupt(sagas: Countermand, desk: Desk, what: str) -> None:
    def fail(_state: object) -> None:
        raise LookupError(desk.book(what))

    def ask(_state: object) -> None:
        interrupt("sure?")

    graph = chain(desk.agent("book:seat"), chain(fail, error_handler=_ignore), ask, checkpointer=InMemorySaver())
    graph = sagas.wrap(graph, on_interrupt="hold")
    with sagas.transaction():
        graph.invoke(GO, THREAD)
    with pytest.raises(SagaRolledBack), sagas.transaction():
        graph.invoke(Command(resume="yes"), THREAD)

    assert desk.booked == []


_FAILURES = [
    {"error": "timed out"},
    '{"ok": false}',
    "Error: no such file",
    {"status": "error", "message": "timed out"},
    ConnectionError(),
    httpx.Response(504),
    subprocess.CompletedProcess("book", 1),
]


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(
    "failure", [*_FAILURES, {"status": "failed"}, ToolMessage("no", tool_call_id="1", status="error"), [{"ok": False}]]
)
def test_an_undo_that_returns_an_error_has_not_undone(sagas: Countermand, desk: Desk, failure: object) -> None:
    answers = [None, failure]
    book = compensable(
        undo=lambda call: answers.pop() or desk.cancel(call.result), undo_by="id", refusals=(ToolRefused,)
    )(desk.reserve)

    with pytest.raises(SagaRolledBack) as raised, sagas.transaction():
        raise LookupError(book("seat"))

    assert (raised.value.report.state, desk.booked) == (SagaState.COMPENSATED, [])


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("failure", _FAILURES)
def test_a_call_that_returns_an_error_is_in_doubt(sagas: Countermand, desk: Desk, failure: object) -> None:
    @compensable(undo=lambda call: desk.cancel(call.result), refusals=(ToolRefused,))
    def hold(what: str) -> object:
        return desk.reserve(what) and failure

    with pytest.raises(SagaRolledBack, match=r"may hide an effect.*needs_attention"):
        sagas.wrap(desk.agent("book:seat", "hold:room", tools=[hold])).invoke(GO)

    assert desk.booked == ["room"]


def test_a_probe_that_returns_an_error_has_found_nothing(sagas: Countermand, desk: Desk) -> None:
    answers = [{"error": "try later"}]

    @compensable(
        undo=lambda call: desk.cancel(call.result),
        probe=lambda _: answers.pop() if answers else None,
        refusals=(ToolRefused,),
    )
    def hold(idempotency_key: str) -> object:
        return desk.reserve("lost" if answers and idempotency_key else "seat")

    with sagas.transaction():
        hold()

    assert desk.booked == ["seat"]


def test_a_result_that_repeats_an_argument_is_no_error(sagas: Countermand, desk: Desk) -> None:
    @compensable(undo=lambda call: desk.cancel(call.result), refusals=(ToolRefused,))
    def open_ticket(error: str) -> object:
        return {**desk.reserve("ticket"), "error": error, "errors": []}

    with sagas.transaction():
        open_ticket("disk full")

    assert desk.booked == ["ticket"]


@pytest.mark.parametrize("shape", ["coroutine", "list", "generator", "future"])
def test_work_that_an_undo_returns_is_finished(sagas: Countermand, desk: Desk, shape: str) -> None:
    async def cancel(result: dict[str, int]) -> None:
        desk.cancel(result)

    failed = Future[None]()
    failed.set_exception(ConnectionError())
    futures = [None, failed]
    undos: dict[str, Any] = {
        "coroutine": lambda call: cancel(call.result),
        "list": lambda call: [cancel(call.result)],
        "generator": lambda call: (desk.cancel(booking) for booking in [call.result]),
        "future": lambda call: futures.pop() or desk.cancel(call.result),
    }
    with pytest.raises(SagaRolledBack), sagas.transaction():
        raise LookupError(compensable(undo=undos[shape], refusals=(ToolRefused,))(desk.reserve)("seat"))

    assert desk.cancelled == [0]


class _Answers(GenericFakeChatModel):
    @override
    def bind_tools(self, *args: object, **kwargs: object) -> Self:
        return self


_BROKEN_CALL = {"invalid_tool_calls": [{"name": "book", "args": '{"wh', "id": "2", "error": None}]}


@pytest.mark.parametrize("broken", [_BROKEN_CALL, {"response_metadata": {"finish_reason": "length"}}])
async def test_a_broken_answer_is_not_the_end_of_the_work(sagas: Countermand, desk: Desk, broken: Any) -> None:
    first = AIMessage("", tool_calls=[{"name": "book", "args": {"what": "seat"}, "id": "1"}])
    model = _Answers(messages=iter([first, AIMessage("Next I", **broken), "Done."]))

    with pytest.raises(SagaRolledBack, match=r"not valid JSON|cut off"):
        await sagas.wrap(create_agent(model, [desk.book])).ainvoke(GO)

    assert desk.cancelled == [0]


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_react_agent_that_runs_out_of_steps_rolls_back(sagas: Countermand, desk: Desk) -> None:
    agent = vars(prebuilt)["create_react_agent"](Scripted(script=["book:seat", "book:room"]), [desk.book])

    with pytest.raises(SagaRolledBack, match="dropped its model's last calls"), sagas.transaction():
        sagas.wrap(agent).invoke(GO, {"recursion_limit": 4})

    assert desk.cancelled == [0]


@pytest.mark.parametrize("method", ["invoke", "ainvoke"])
def test_a_tool_within_an_undo_can_not_hide_its_error(sagas: Countermand, desk: Desk, method: str) -> None:
    outages = ["Error: down", "Error: down"]

    def cancel(number: int) -> None:
        if outages:
            raise ToolException(outages.pop())
        desk.cancel({"number": number})

    lenient = StructuredTool.from_function(cancel, description="Cancel.", handle_tool_error=True)
    book = compensable(
        undo=lambda call: getattr(lenient, method)(input=call.result), undo_by="id", refusals=(ToolRefused,)
    )(desk.reserve)
    assert lenient.invoke({"number": 0}) == "Error: down"

    with pytest.raises(SagaRolledBack), sagas.transaction():
        raise LookupError(book("seat"))

    assert desk.booked == []


@pytest.mark.parametrize(("asked", "answered"), [("paid", "error"), ("paid", "declined"), ("failed", "failed")])
def test_a_failed_status_commits_only_if_the_call_asked_for_it(sagas: Countermand, asked: str, answered: str) -> None:
    @compensable(undo=lambda call: call.result, refusals=(ToolRefused,))
    def set_status(status: str) -> object:
        return {"asked": status, "status": answered}

    saga = sagas.transaction()
    with suppress(SagaRolledBack), saga:
        set_status(asked)

    assert sagas.report(saga.id).state is (SagaState.COMMITTED if asked == answered else SagaState.NEEDS_ATTENTION)


def test_an_undo_may_return_the_record_that_it_has_removed(sagas: Countermand, desk: Desk) -> None:
    @compensable(undo=lambda call: desk.cancel(call.result) or call.result, refusals=(ToolRefused,))
    def open_ticket(error: str) -> object:
        return {**desk.reserve("ticket"), "error": error}

    with pytest.raises(SagaRolledBack), sagas.transaction():
        raise LookupError(open_ticket("disk full"))

    assert desk.cancelled == [0]


@pytest.mark.parametrize(("before", "booked"), [([], ["soup"]), (["table"], [])])
def test_a_models_error_that_is_caught_undoes_only_what_was_begun(
    sagas: Countermand, desk: Desk, before: list[str], booked: list[str]
) -> None:
    def summarize(state: Any) -> None:
        for what in before:
            desk.book(what)
        with suppress(LookupError):
            Scripted(script=["!"]).invoke(state["messages"])

    with suppress(SagaRolledBack):
        sagas.wrap(chain(summarize, desk.agent("book:soup"))).invoke(GO)

    assert desk.booked == booked


@pytest.mark.parametrize(("answered_by", "booked"), [("the node that books", ["seat for Ada"]), ("a limit", [])])
def test_only_the_task_that_answers_a_models_call_makes_it_with_other_arguments(
    sagas: Countermand, desk: Desk, answered_by: str, booked: list[str]
) -> None:
    def answer(state: Any) -> dict[str, object]:
        return {"messages": [ToolMessage("Noted.", tool_call_id=state["messages"][-1].tool_calls[0]["id"])]}

    def book(state: Any) -> object:
        desk.book("seat for Ada")
        return None if answered_by == "a limit" else answer(state)

    def ask_model(state: Any) -> dict[str, object]:
        return {"messages": [Scripted(script=["book:seat"]).invoke(state["messages"])]}

    nodes = [ask_model, book, answer] if answered_by == "a limit" else [ask_model, book]
    with suppress(SagaRolledBack):
        sagas.wrap(chain(*nodes)).invoke(GO)

    assert desk.booked == booked


@pytest.mark.parametrize("problem", ["a lost effect", "an agent that has stopped"])
async def test_a_handled_failure_outlasts_a_run_that_is_lost(sagas: Countermand, desk: Desk, problem: str) -> None:
    def fail(_state: object) -> None:
        raise LookupError(desk.book("seat"))

    def give_up(state: Any) -> None:
        desk.book("seat")
        with suppress(LookupError):
            Scripted(script=["!"]).invoke(state["messages"])

    first = chain(fail, error_handler=_ignore) if problem == "a lost effect" else give_up
    graph = sagas.wrap(chain(first, _ignore, lambda _: None, checkpointer=InMemorySaver()))
    lost = graph.astream(GO, THREAD, durability="sync")
    for _ in range(2):
        await anext(lost)

    with pytest.raises(SagaRolledBack):
        await graph.ainvoke(None, THREAD)
    with suppress(CountermandError):
        await lost.aclose()

    assert (desk.made, desk.booked) == (["seat"], [])
