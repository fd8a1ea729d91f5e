"""An application does not wait while a saga watches for a late request, and does not repeat the call meanwhile."""

from contextlib import suppress
from typing import Any

import pytest
from langchain.agents import create_agent
from langchain_core.messages import HumanMessage
from langgraph.checkpoint.memory import InMemorySaver

from countermand import Countermand, SagaRolledBack, SagaState, StepContext, compensable
from tests.support.own_graphs import GO, THREAD, Desk, Obedient


def behind_gateway(sent: list[str]) -> Any:
    @compensable(undo=lambda _: None, probe=lambda _: None, max_attempts=1, refusals=())
    def open_ticket(what: str) -> str:
        """Open a ticket."""
        sent.append(what)
        raise TimeoutError("the gateway gave up")

    return open_ticket


@pytest.mark.real_temporal
def test_neither_the_caller_nor_an_exit_waits_for_the_watch(
    sagas: Countermand, caplog: pytest.LogCaptureFixture
) -> None:
    script = Countermand(name="short-lived", settings=sagas.settings)
    with script, pytest.raises(SagaRolledBack) as raised, script.transaction():
        behind_gateway([])("printer")

    assert f"saga {raised.value.report.id} still watches for a late request" in caplog.text
    assert raised.value.report.state is SagaState.COMPENSATING
    assert [residual.status for residual in raised.value.report.residuals] == ["watching"]


def test_a_thread_learns_of_the_watch_and_does_not_repeat_a_call_without_a_key(sagas: Countermand, desk: Desk) -> None:
    sent: list[str] = []
    agent = sagas.wrap(desk.agent("open_ticket:printer", tools=[behind_gateway(sent)], checkpointer=InMemorySaver()))

    with pytest.raises(SagaRolledBack):
        agent.invoke(GO, THREAD)
    notice = agent.get_state(THREAD).values["messages"][-1].text
    with suppress(SagaRolledBack):
        agent.invoke({"messages": [HumanMessage("again")]}, THREAD)

    assert "May or may not be in effect: " in notice
    assert "We will keep checking" in notice
    assert sent == ["printer"]


def test_after_a_call_in_doubt_only_an_equal_call_is_refused(sagas: Countermand, desk: Desk) -> None:
    graph = create_agent(Obedient(script=[]), [desk.book], checkpointer=InMemorySaver())
    agent = sagas.wrap(graph, on_rollback="return")

    agent.invoke({"messages": [HumanMessage("book:lost")]}, THREAD)
    agent.invoke({"messages": [HumanMessage("book:room")]}, THREAD)
    *_, refusal, answer = agent.invoke({"messages": [HumanMessage("book:lost")]}, THREAD)["messages"]

    assert desk.booked == ["room"]
    assert "may still be in effect" in refusal.text
    assert answer.text == "Done."


def test_a_customer_may_try_again_if_a_late_request_would_be_found_by_its_key(sagas: Countermand, desk: Desk) -> None:
    orders: set[str] = set()
    faults = [TimeoutError()]

    @compensable(
        undo=lambda call: orders.discard(call.result),
        undo_by="id",
        probe=lambda call: call.key if call.key in orders else None,
        probe_by="key",
        max_attempts=1,
        refusals=(),
    )
    def order(step: StepContext) -> str:
        if faults:
            raise faults.pop()
        orders.add(step.key)
        return step.key

    agent = sagas.wrap(desk.agent("order:", tools=[order], checkpointer=InMemorySaver()))
    with pytest.raises(SagaRolledBack, match="watching"):
        agent.invoke(GO, THREAD)

    agent.invoke(GO, THREAD)

    assert len(orders) == 1
