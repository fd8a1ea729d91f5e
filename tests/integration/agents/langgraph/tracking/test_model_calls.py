"""The model calls of a user's graph: audit entries, usage, cut answers and summaries."""

from collections.abc import Iterable
from typing import Any, Self, override

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware, SummarizationMiddleware
from langchain_core.language_models import GenericFakeChatModel
from langchain_core.messages import AIMessage, BaseMessage
from langchain_core.outputs import ChatResult
from langchain_core.tools import tool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command
from pydantic import Field

from countermand import Countermand, SagaReport, SagaRolledBack
from countermand.saga.audit.database import read_log
from countermand.saga.audit.entries import AuditEntry
from countermand.saga.audit.keys import KEYRING_FILE, read_keyring
from countermand.saga.audit.log import LOG_FILE
from countermand.saga.audit.verify import verify
from countermand.saga.workflows.model_calls import usage_in
from tests.support.audit.audited_sagas import in_the_log
from tests.support.own_graphs import GO, THREAD, Desk, Obedient, Scripted, chain


class Metered(Scripted):
    """Each answer uses 60 tokens."""

    @override
    def _generate(self, messages: list[BaseMessage], *args: object, **kwargs: object) -> ChatResult:
        result: Any = super()._generate(messages)
        result.generations[0].message.usage_metadata = {"input_tokens": 50, "output_tokens": 10, "total_tokens": 60}
        return result


class Answers(GenericFakeChatModel):
    @override
    def bind_tools(self, *args: object, **kwargs: object) -> Self:
        return self


async def logged(sagas: Countermand, report: SagaReport | None) -> list[AuditEntry]:
    assert report is not None
    return await in_the_log(sagas.settings.state_folder, report.id, report.state)


def kinds(entries: Iterable[AuditEntry]) -> str:
    return " ".join(entry.kind for entry in entries)


@pytest.mark.real_temporal
async def test_the_log_has_each_decision_verdict_call_and_undo_in_order(sagas: Countermand, desk: Desk) -> None:
    agent: Any = create_agent(Metered(script=["book:flight", "book:car"]), [desk.book], name="travel agent")

    with pytest.raises(SagaRolledBack) as raised:
        await sagas.wrap(chain(agent)).ainvoke(GO)

    entries, folder = await logged(sagas, raised.value.report), sagas.settings.state_folder
    assert kinds(entries) == "decision verdict step outcome " * 2 + "decision undo close"
    decisions = [entry for entry in entries if entry.kind == "decision"]
    assert {(entry.actor, entry.model) for entry in decisions} == {("agent:travel-agent", "metered")}
    assert len({entry.prompt for entry in decisions}) == len({entry.reply for entry in decisions}) == 3
    with read_log(folder / LOG_FILE) as reader:
        assert verify(reader, read_keyring(folder / KEYRING_FILE), []).ok
    assert desk.booked == []


async def test_a_decision_counts_once_with_parallel_calls_and_an_interrupt(sagas: Countermand, desk: Desk) -> None:
    model, reviewer = Metered(script=["book:flight book:hotel"]), HumanInTheLoopMiddleware({"book": True})
    agent: Any = sagas.wrap(create_agent(model, [desk.book], middleware=[reviewer], checkpointer=InMemorySaver()))

    await agent.ainvoke(GO, THREAD)
    report = sagas.report(await agent.ainvoke(Command(resume={"decisions": [{"type": "approve"}] * 2}), THREAD))

    assert [entry.kind == "decision" for entry in await logged(sagas, report)] == [True, *[False] * 6, True, False]
    assert report is not None
    assert (await usage_in(await sagas.client(), report.id))["metered"].input_tokens == 100


def test_a_run_without_a_step_has_no_saga_but_a_served_turn_has_its_usage(sagas: Countermand) -> None:
    agent: Any = sagas.wrap(create_agent(Metered(script=[])))
    chat = sagas.chat(sagas.serve(agent, name="metered"))

    assert sagas.report(agent.invoke(GO)) is None
    assert [str(chat.say("hi").usage["metered"]) for _ in range(2)] == ["1 request, 50 tokens in, 10 out"] * 2


async def test_the_calls_of_a_cut_answer_are_refused_and_can_be_made_again(sagas: Countermand, desk: Desk) -> None:
    @tool
    def scribble(what: str = "") -> None:
        """An undeclared tool."""
        desk.made.append(f"scribble {what}")

    cut = AIMessage(
        "",
        tool_calls=[{"name": name, "args": {"what": "fli"}, "id": name} for name in ("scribble", "book")],
        invalid_tool_calls=[{"name": "scribble", "args": '{"wh', "id": "broken", "error": None}],
        response_metadata={"stop_reason": "max_tokens"},
    )
    again = AIMessage("", tool_calls=[{"name": "book", "args": {"what": "flight"}, "id": "book"}])
    agent: Any = sagas.wrap(create_agent(Answers(messages=iter([cut, again, "Done."])), [desk.book, scribble]))

    result = await agent.ainvoke(GO)

    assert desk.made == desk.booked == ["flight"]
    assert all("make it again" in message.text for message in result["messages"][2:5])
    verdicts = [entry for entry in await logged(sagas, sagas.report(result)) if entry.kind == "verdict"]
    assert [entry.rule for entry in verdicts] == [*["finish"] * 3, "allowlist"]


class TooLong(Exception):
    code = "context_length_exceeded"


class Small(Obedient):
    """Its window holds six messages."""

    prompts: list[str] = Field(default_factory=list[str])

    @override
    def _generate(self, messages: list[BaseMessage], *args: object, **kwargs: object) -> ChatResult:
        if len(messages) > 6:
            raise TooLong
        self.prompts.append(messages[0].text)
        return super()._generate(messages)


@pytest.mark.parametrize("served", [False, True])
def test_langchains_summaries_shorten_a_conversation(sagas: Countermand, desk: Desk, served: bool) -> None:
    model = Small(script=[])
    summaries: Any = SummarizationMiddleware(Scripted(script=[]), trigger=("messages", 5), keep=("messages", 3))
    agent: Any = sagas.wrap(create_agent(model, [desk.book], middleware=[summaries], checkpointer=InMemorySaver()))
    chat = sagas.chat(sagas.serve(agent, name="summarized")) if served else None

    for text in ("book:flight", "book:hotel"):
        _ = chat.say(text) if chat else agent.invoke({"messages": [text]}, THREAD)

    assert desk.booked == ["flight", "hotel"]
    assert "Here is a summary" in model.prompts[-1]
    assert served or agent.get_state(THREAD).values["messages"][0].text == model.prompts[-1]


def test_a_step_names_the_agent_that_chose_it(sagas: Countermand, desk: Desk) -> None:
    clerk = desk.agent("book:b", name="clerk")
    graph = sagas.wrap(chain(desk.agent("book:a", name="boss"), lambda _: clerk.invoke(GO)))
    with sagas.transaction() as saga:
        graph.invoke(GO)
    assert saga.report is not None
    assert [step.agent for step in saga.report.steps] == ["boss", "clerk"]
