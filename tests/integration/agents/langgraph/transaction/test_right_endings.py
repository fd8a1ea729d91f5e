"""A run commits only if it is right, and a run that has left something does not look transient."""

import asyncio
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, override

import pytest
from langchain.agents import create_agent
from langchain_core.messages import AIMessage
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import END, START, MessagesState, StateGraph
from langgraph.types import RetryPolicy

from countermand import (
    Countermand,
    CountermandError,
    Principal,
    SagaReport,
    SagaRolledBack,
    SagaState,
    abort_transaction,
    irreversible,
)
from countermand.operations import NoSuchResidual, ResidualAction, ResidualDecision, decide
from countermand.saga import CauseKind
from tests.support.declarations import RAISES
from tests.support.deleted_histories import delete_history
from tests.support.own_graphs import GO, THREAD, Desk, Scripted, chain


@dataclass
class Mail:
    sent: list[str] = field(default_factory=list[str])

    def tool(self, **options: Any) -> Any:
        @irreversible(approval="never", **RAISES | options)
        def mail(what: str) -> str:
            self.sent.append(what)
            return "sent"

        return mail


@pytest.fixture
def post() -> Mail:
    return Mail()


async def never(_state: object, _report: SagaReport) -> bool:
    return False


def broken(_state: object, _report: SagaReport) -> bool:
    raise KeyError("hotel")


@pytest.mark.parametrize(
    "check", [lambda _state, _report: None, never, lambda _state, report: never(None, report), broken]
)
@pytest.mark.parametrize("is_async", [False, True])
async def test_a_failed_check_rolls_back_before_queued_calls(
    sagas: Countermand, desk: Desk, post: Mail, check: Any, *, is_async: bool
) -> None:
    agent = sagas.wrap(desk.agent("book:a", "mail:a", tools=[post.tool(outbox=True)]), check=check)
    with pytest.raises(SagaRolledBack, match=r"the check (returned|raised KeyError)") as failed:
        await (agent.ainvoke(GO) if is_async else asyncio.to_thread(agent.invoke, GO))
    cause = failed.value.report.cause
    assert (desk.made, desk.booked, post.sent, cause and cause.kind) == (["a"], [], [], CauseKind.CHECK)
    assert "hotel" not in failed.value.state["messages"][-1].text


def test_a_check_sees_the_final_state_and_the_steps_of_every_run(sagas: Countermand, desk: Desk) -> None:
    seen: list[object] = []

    def check(state: Any, report: SagaReport) -> bool:
        seen.append((state["messages"][-1].text, [step.tool for step in report.steps]))
        return True

    for script in ([], ["book:a"]):
        sagas.wrap(desk.agent(*script), check=check).invoke(GO)
    assert (seen, desk.booked) == ([("Done.", []), ("Done.", ["book"])], ["a"])


def test_a_check_that_hangs_does_not_hold_up_the_rollback(sagas: Countermand) -> None:
    undone = threading.Event()

    class Watched(Desk):
        @override
        def cancel(self, result: dict[str, int]) -> None:
            undone.set()

    with Countermand(name="short-lease", lease=timedelta(seconds=2), settings=sagas.settings) as hasty:
        agent = hasty.wrap(Watched().agent("book:a"), check=lambda _state, _report: undone.wait(60))
        with pytest.raises(SagaRolledBack, match="took too long"):
            agent.invoke(GO)
    assert undone.is_set()


def test_a_check_within_a_block_or_a_graph_is_not_passed_over(sagas: Countermand, desk: Desk) -> None:
    inner = sagas.wrap(desk.agent("book:a"), check=never)
    with pytest.raises(SagaRolledBack, match="the check"), sagas.transaction():
        inner.invoke(GO)
    with pytest.raises(CountermandError, match="outermost"):
        sagas.wrap(chain(inner)).invoke(GO)
    assert (desk.made, desk.booked) == (["a"], [])


def test_a_model_can_give_up(sagas: Countermand, desk: Desk) -> None:
    def give_up(_state: object) -> None:
        desk.book("a")
        abort_transaction.invoke({"reason": "no hotel is free"})

    with pytest.raises(SagaRolledBack, match="no hotel is free"):
        sagas.wrap(chain(give_up)).invoke(GO)
    assert (desk.made, desk.booked) == (["a"], [])


@dataclass
class Stopped:
    """A run whose model has failed after a booking and a mail."""

    agent: Any
    model: Scripted
    saga_id: str


@pytest.fixture
def stopped(sagas: Countermand, desk: Desk, post: Mail) -> Stopped:
    model = Scripted(script=["book:a", "mail:a", "!"])
    agent = sagas.wrap(create_agent(model, [desk.book, post.tool()], checkpointer=InMemorySaver()))
    with pytest.raises(SagaRolledBack) as failed:
        agent.invoke(GO, THREAD)
    assert isinstance(failed.value.__cause__, LookupError)
    return Stopped(agent, model, failed.value.report.id)


def test_a_retry_does_not_repeat_what_remains(stopped: Stopped, desk: Desk, post: Mail) -> None:
    stopped.model.script = ["book:a", "mail:a"]
    refusal = stopped.agent.invoke(GO, THREAD)["messages"][-2]
    assert (refusal.status, stopped.saga_id in refusal.text) == ("error", True)
    assert (desk.made, post.sent) == (["a"], ["a"])

    stopped.model.script = ["mail:b"]
    assert "__interrupt__" not in stopped.agent.invoke(GO, THREAD)
    assert post.sent == ["a", "b"]


@pytest.mark.parametrize("rest", [[], ["book:b"]])
def test_a_run_that_failed_after_its_pivot_is_resumed_to_its_end(
    sagas: Countermand, stopped: Stopped, desk: Desk, post: Mail, rest: list[str]
) -> None:
    with pytest.raises(SagaRolledBack) as failed_again:
        stopped.agent.invoke(None, THREAD)
    assert (failed_again.value.report.id, failed_again.value.report.state) == (stopped.saga_id, "needs_attention")
    stopped.model.script = ["book:a", "mail:a", *rest]
    result = stopped.agent.invoke(None, THREAD)
    assert (result["messages"][-1].text, desk.booked, post.sent) == ("Done.", ["a", "b"][: 1 + len(rest)], ["a"])
    report = sagas.report(stopped.saga_id)
    assert (report, report.state, len(report.steps)) == (sagas.report(result), SagaState.COMMITTED, 2 + len(rest))
    stopped.model.script = ["mail:a"]
    assert "stopped" not in str(stopped.agent.invoke(GO, THREAD)["messages"])
    assert post.sent == ["a", "a"]


@pytest.mark.parametrize("calls", [["queued:a", "mail:a", "!"], ["mail:a", "book:car"], ["mail:a", "book:lost"]])
def test_resuming_does_not_commit_what_is_incomplete(
    sagas: Countermand, desk: Desk, post: Mail, calls: list[str]
) -> None:
    @irreversible(approval="never", outbox=True, refusals=())
    def queued(what: str) -> str:
        return what

    model = Scripted(script=calls)
    agent = sagas.wrap(create_agent(model, [desk.book, post.tool(), queued], checkpointer=InMemorySaver()))
    for given in (GO, None):
        with pytest.raises(SagaRolledBack) as failed:
            agent.invoke(given, THREAD)
        model.script = calls[:2]
        assert sagas.report(failed.value.report.id).state is SagaState.NEEDS_ATTENTION


def test_a_run_is_resumed_within_its_subagent(sagas: Countermand, desk: Desk, post: Mail) -> None:
    model = Scripted(script=["book:a", "mail:a", "!"])
    agent = sagas.wrap(chain(chain(create_agent(model, [desk.book, post.tool()])), checkpointer=InMemorySaver()))
    with pytest.raises(SagaRolledBack):
        agent.invoke(GO, THREAD)
    model.script = ["book:a", "mail:a", "book:b"]
    agent.invoke(None, THREAD)
    report = sagas.report(agent, THREAD)
    assert (desk.booked, post.sent, report and report.state) == (["a", "b"], ["a"], SagaState.COMMITTED)


def with_failing_router(desk: Desk, post: Mail) -> Any:
    mail = post.tool()
    outages = [ConnectionError("the routing service is down")]

    def route(_state: object) -> str:
        if outages:
            raise outages.pop()
        return "ship"

    builder: Any = StateGraph(MessagesState).add_edge(START, "pay").add_conditional_edges("pay", route, ["ship"])
    builder.add_node("pay", lambda _: {"messages": [mail("receipt")]})
    return builder.add_node("ship", lambda _: desk.book("parcel") and None)


@pytest.mark.parametrize("durability", ["async", "exit"])
@pytest.mark.parametrize("nested", [False, True])
def test_a_run_whose_router_has_failed_is_finished(
    sagas: Countermand, desk: Desk, post: Mail, nested: bool, durability: str
) -> None:
    builder = with_failing_router(desk, post)
    saver = InMemorySaver()
    graph = sagas.wrap(chain(builder.compile(), checkpointer=saver) if nested else builder.compile(saver))
    with pytest.raises(SagaRolledBack):
        graph.invoke(GO, THREAD, durability=durability)

    result = graph.invoke(None, THREAD, durability=durability)

    assert (result.report.state, post.sent, desk.booked) == (SagaState.COMMITTED, ["receipt"], ["parcel"])


def test_a_run_that_skips_its_failed_task_does_not_commit(sagas: Countermand, desk: Desk, post: Mail) -> None:
    graph = sagas.wrap(with_failing_router(desk, post).compile(InMemorySaver()))
    with pytest.raises(SagaRolledBack):
        graph.invoke(GO, THREAD)
    graph.update_state(THREAD, None, as_node=END)

    with pytest.raises(SagaRolledBack, match="stopped at pay") as failed:
        graph.invoke(None, THREAD)

    assert (failed.value.report.state, desk.made) == (SagaState.NEEDS_ATTENTION, [])


def test_two_resumes_at_once_make_the_remaining_calls_once(stopped: Stopped, desk: Desk, post: Mail) -> None:
    stopped.model.script = ["book:a", "mail:a", "book:b", "mail:b"]

    def resume() -> None:
        with suppress(CountermandError):  # The other one has committed.
            stopped.agent.invoke(None, THREAD)

    with ThreadPoolExecutor() as pool:
        for resuming in [pool.submit(resume) for _ in range(2)]:
            resuming.result()
    assert (desk.made, desk.booked, post.sent) == (["a", "b"], ["a", "b"], ["a", "b"])


def test_a_resumed_run_is_checked_with_all_its_steps(sagas: Countermand, desk: Desk, post: Mail) -> None:
    model = Scripted(script=["mail:a", "!"])
    agent = create_agent(model, [desk.book, post.tool()], checkpointer=InMemorySaver())
    agent = sagas.wrap(agent, check=lambda _state, report: [step.tool for step in report.steps] == ["mail", "book"])
    with pytest.raises(SagaRolledBack):
        agent.invoke(GO, THREAD)
    model.script = ["mail:a", "book:a"]
    agent.invoke(None, THREAD)
    assert desk.booked == ["a"]


def test_every_report_of_a_continued_run_has_all_its_calls(sagas: Countermand, stopped: Stopped, post: Mail) -> None:
    stopped.model.script = ["book:a", "mail:a", "mail:b", "!"]
    reports: list[SagaReport | None] = []
    for _ in range(2):
        with pytest.raises(SagaRolledBack) as failed:
            stopped.agent.invoke(None, THREAD)
        reports.append(failed.value.report)
    reports += [sagas.report(stopped.agent, THREAD), sagas.report(stopped.saga_id)]
    left = [report and sorted(residual.tool for residual in report.residuals) for report in reports]
    assert (post.sent, left) == (["a", "b"], 4 * [["book", "mail", "mail"]])


@pytest.mark.parametrize("again", ["retried", "resumed"])
@pytest.mark.parametrize("varies", ["mail", "book", "book after mail"])
def test_code_that_runs_again_with_other_arguments_has_no_second_final_effect(
    sagas: Countermand, desk: Desk, post: Mail, again: str, varies: str
) -> None:
    mail, attempts = post.tool(), iter("12")

    def order(_state: object) -> None:
        attempt = next(attempts)
        if varies == "book after mail":
            mail("receipt")
        desk.book(attempt if "book" in varies else "flight")
        mail(attempt if varies == "mail" else "thanks")
        if attempt == "1":
            raise ConnectionError

    retries = RetryPolicy(initial_interval=0.01, jitter=False, max_attempts=2 if again == "retried" else 1)
    graph = sagas.wrap(chain(order, checkpointer=InMemorySaver(), retry_policy=retries))
    with pytest.raises(SagaRolledBack):
        graph.invoke(GO, THREAD)
    with pytest.raises(SagaRolledBack):
        graph.invoke(None, THREAD)

    assert (len(desk.made), len(post.sent)) == (1, 1 + (varies == "book after mail"))


def test_only_its_principal_resumes_a_stopped_run(sagas: Countermand, stopped: Stopped) -> None:
    stopped.model.script = ["book:a", "mail:a"]
    with pytest.raises(SagaRolledBack), sagas.transaction(principal=Principal(user="eve")):
        stopped.agent.invoke(None, THREAD)
    assert sagas.report(stopped.saga_id).state is SagaState.NEEDS_ATTENTION


async def test_an_operator_accepts_a_stopped_saga(sagas: Countermand, stopped: Stopped, post: Mail) -> None:
    client, accept = (
        await sagas.client(),
        ResidualDecision(step_no=2, choice=ResidualAction.ACCEPT, by="grace", reason="it is done"),
    )
    assert (await decide(client, stopped.saga_id, accept)).settled
    report = await sagas.areport(stopped.saga_id)
    assert (report.state, report.residuals) == (SagaState.COMMITTED, ())
    stopped.model.script = ["mail:a"]
    assert isinstance((await stopped.agent.ainvoke(GO, THREAD))["messages"][-1], AIMessage)
    assert post.sent == ["a", "a"]


@pytest.mark.parametrize("ending", ["!", ""], ids=["error", "failed check"])
@pytest.mark.parametrize("has_history", [True, pytest.param(False, marks=pytest.mark.real_temporal)])
async def test_a_repeat_of_an_accepted_request_gets_no_unfinished_result(
    sagas: Countermand, post: Mail, ending: str, *, has_history: bool
) -> None:
    model = Scripted(script=["mail:a", ending])
    agent = sagas.wrap(create_agent(model, [post.tool()], checkpointer=InMemorySaver()), check=never)
    config: Any = {"configurable": {"thread_id": "1", "idempotency_key": uuid.uuid4().hex}}
    with pytest.raises(SagaRolledBack) as failed:
        await agent.ainvoke(GO, config)
    saga_id = failed.value.report.id
    accept = ResidualDecision(step_no=1, choice=ResidualAction.ACCEPT, by="grace", reason="it is done")
    await decide(await sagas.client(), saga_id, accept)
    if not has_history:
        await delete_history(await sagas.client(), saga_id)

    with pytest.raises(CountermandError, match=f"its saga {saga_id} has committed"):
        await agent.ainvoke(GO, config)

    assert post.sent == ["a"]


async def test_a_saga_that_is_partly_undone_cannot_be_accepted(sagas: Countermand, desk: Desk) -> None:
    with pytest.raises(SagaRolledBack) as failed:
        await sagas.wrap(desk.agent("book:a", "book:lost")).ainvoke(GO)
    accept = ResidualDecision(step_no=2, choice=ResidualAction.ACCEPT, by="grace", reason="it is done")
    with pytest.raises(NoSuchResidual, match="a step that can't be undone"):
        await decide(await sagas.client(), failed.value.report.id, accept)


@pytest.mark.parametrize("is_accepted", [False, True])
async def test_a_second_failure_does_not_deny_the_calls_up_to_the_pivot(
    sagas: Countermand, stopped: Stopped, desk: Desk, *, is_accepted: bool
) -> None:
    if is_accepted:
        accept = ResidualDecision(step_no=2, choice=ResidualAction.ACCEPT, by="grace", reason="it is done")
        await decide(await sagas.client(), stopped.saga_id, accept)
    stopped.model.script = ["book:a", "mail:a", "book:b", "!"]

    with pytest.raises(SagaRolledBack) as failed:
        await stopped.agent.ainvoke(None, THREAD)

    report = failed.value.report
    assert desk.booked == ["a", "b"]
    assert (report.id, [each.tool for each in report.residuals]) == (stopped.saga_id, ["book", "mail", "book"])
