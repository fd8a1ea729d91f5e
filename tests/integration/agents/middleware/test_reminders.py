"""An agent that stops halfway through an ``all_or_none`` group is reminded, unless it has a reason to stop."""

from contextlib import suppress
from typing import Any, override

import pytest
from langchain.agents import create_agent
from langchain_core.messages import AIMessage, BaseMessage
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Command
from pydantic import Field

from countermand import Countermand, Policy, SagaRolledBack, abort_transaction, compensable
from countermand.testing import ScriptCall, ScriptedModel, ScriptExpectation, ScriptStep
from order_desk.handoffs import handoff, next_agent
from order_desk.reminders import ReminderMiddleware
from tests.support.declarations import RAISES
from tests.support.own_graphs import GO, THREAD, Desk

POLICY = Policy(all_or_none=(("book", "pay"),))
PREMATURE = ScriptStep(say="All done, I think.")
DONE = ScriptStep(say="Booked and paid.")


def calls(tool: str, *, after: str | None = None, **args: str) -> ScriptStep:
    return ScriptStep(calls=(ScriptCall(tool=tool, args={**args}),), expect=ScriptExpectation(said=after))


BOOK = calls("book", what="room")
PAY = calls("pay", what="bill")


class Sequential(ScriptedModel):
    """Uses up a step with each request, also if a reminder drops the answer from the conversation."""

    # A list, so that the copies which ``bind_tools`` makes share it.
    answers: list[AIMessage] = Field(default_factory=list[AIMessage])

    @override
    def answer(self, messages: list[BaseMessage]) -> AIMessage:
        answer = super().answer([*self.answers, messages[-1]])
        self.answers.append(answer)
        return answer


class Shop(Desk):
    def __init__(self, **options: Any) -> None:
        super().__init__()

        @compensable(undo=lambda call: self.cancel(call.result), **RAISES | options)
        def pay(what: str) -> dict[str, int]:
            return self.reserve(what)

        self.pay = pay

    def clerk(self, *steps: ScriptStep, is_confirmed: bool = True, **options: Any) -> Any:
        middleware = [ReminderMiddleware(POLICY.all_or_none[0], is_confirmed=lambda *_: is_confirmed)]
        tools = [self.book, self.pay, abort_transaction]
        return create_agent(Sequential(steps=steps), tools, middleware=middleware, **options)


async def test_a_reminded_agent_finishes_and_nobody_sees_its_premature_answer(sagas: Countermand) -> None:
    shop = Shop()
    reminded = calls("pay", what="bill", after="Call pay now, or abort_transaction")
    agent = sagas.wrap(shop.clerk(BOOK, PREMATURE, PREMATURE, reminded, DONE), policy=POLICY)

    chunks = [chunk async for chunk in agent.astream(GO, stream_mode=["messages", "values"])]

    streamed = [data[0] for mode, data in chunks if mode == "messages" and data[0].type != "tool"]
    kept = [data for mode, data in chunks if mode == "values"][-1]["messages"]
    assert shop.booked == ["bill", "room"]
    assert "".join(message.text for message in streamed) == "Booked and paid."
    assert [call["name"] for message in streamed for call in message.tool_calls] == ["book", "pay"]
    assert [message.type for message in kept] == ["human", "ai", "tool", "ai", "tool", "ai"]


def test_a_reminder_names_the_handoff_to_the_agent_with_the_missing_tool(sagas: Countermand) -> None:
    shop = Shop()
    hands_over = calls("transfer_to_billing", after="pay has not been called. Call transfer_to_billing now.")
    model = Sequential(steps=(BOOK, PREMATURE, hands_over, PREMATURE, PAY, DONE))
    tools: dict[str, list[Any]] = {
        "front": [shop.book, handoff("support", ["help"]), handoff("billing", ["pay"])],
        "billing": [shop.pay],
    }
    graph = StateGraph(MessagesState)
    for name, own in tools.items():
        graph.add_node(
            create_agent(
                model,
                own,
                name=name,
                middleware=[ReminderMiddleware(POLICY.all_or_none[0], is_confirmed=lambda *_: True)],
            )
        )
        graph.add_conditional_edges(name, next_agent)

    sagas.wrap(graph.add_edge(START, "front").compile(), policy=POLICY).invoke(GO)

    assert shop.booked == ["bill", "room"]


@pytest.mark.parametrize(
    "before_answer",
    [
        pytest.param([BOOK, calls("book", what="car")], id="a refusal"),
        pytest.param([BOOK, calls("abort_transaction", reason="too dear")], id="an abort"),
        pytest.param([BOOK, PREMATURE, PREMATURE, PREMATURE], id="three reminders"),
        pytest.param([BOOK, ScriptStep(say="I can't", finish="content_filter")], id="a filtered answer"),
        pytest.param([], id="no call of the group"),
    ],
)
def test_there_is_no_reminder_after(sagas: Countermand, before_answer: list[ScriptStep]) -> None:
    shop = Shop()

    with suppress(SagaRolledBack):
        sagas.wrap(shop.clerk(*before_answer, PREMATURE, PAY, DONE), policy=POLICY).invoke(GO)

    assert "bill" not in shop.made
    assert shop.booked == []


def test_the_limit_holds_across_calls_that_make_no_progress(sagas: Countermand) -> None:
    shop = Shop()
    idle = [PREMATURE, calls("look")]

    with pytest.raises(SagaRolledBack, match="not complete without pay"):
        sagas.wrap(shop.clerk(BOOK, *idle * 3, PREMATURE, PAY, DONE), policy=POLICY, reads=["look"]).invoke(GO)

    assert shop.made == ["room"]


def test_a_question_for_a_confirmation_gets_no_reminder(sagas: Countermand) -> None:
    shop = Shop()
    clerk = shop.clerk(BOOK, ScriptStep(say="Shall I charge your card?"), PAY, DONE, is_confirmed=False)

    with pytest.raises(SagaRolledBack):
        sagas.wrap(clerk, policy=POLICY).invoke(GO)

    assert shop.made == ["room"]


def test_a_reminded_call_needs_its_approval_and_a_rejection_ends_the_reminders(sagas: Countermand) -> None:
    shop = Shop(approval="always")
    clerk = shop.clerk(BOOK, PREMATURE, PAY, PREMATURE, PAY, DONE, checkpointer=InMemorySaver())
    agent = sagas.wrap(clerk, policy=POLICY)

    assert "__interrupt__" in agent.invoke(GO, THREAD)
    with pytest.raises(SagaRolledBack):
        agent.invoke(Command(resume={"decisions": [{"type": "reject"}]}), THREAD)

    assert (shop.made, shop.booked) == (["room"], [])


def test_no_effect_runs_after_an_abort(sagas: Countermand) -> None:
    shop = Shop()

    with pytest.raises(SagaRolledBack, match="too dear"):
        sagas.wrap(shop.clerk(BOOK, calls("abort_transaction", reason="too dear"), PAY, DONE)).invoke(GO)

    assert (shop.made, shop.booked) == (["room"], [])
