"""``optional="ask"``: after a refusal, the customer decides whether the other effects stay."""

import uuid
from datetime import timedelta
from typing import Any

import pytest
from langchain.agents import create_agent
from langchain_core.tools import ToolException
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.func import entrypoint
from langgraph.types import Command

from countermand import (
    Countermand,
    Policy,
    SagaRolledBack,
    YesNoQuestion,
    read_only,
)
from countermand.runtime.databases import log_location
from countermand.saga.audit.database import read_log
from countermand.saga.audit.entries import VerdictEntry
from countermand.saga.audit.receipt_checks import read_leaf
from countermand.saga.model.errors import AnswerConflict, ToolDeclarationError
from countermand.testing import until
from tests.support.own_graphs import GO, THREAD, Obedient, chain, say
from tests.support.restaurant import Restaurant

KEEP: Any = Command(resume={"decisions": [{"type": "approve"}]})
UNDO: Any = Command(resume={"decisions": [{"type": "reject"}]})


@pytest.mark.real_temporal
@pytest.mark.parametrize(("answer", "booked"), [("yes", ["table"]), ("No.", [])])
def test_the_customer_keeps_or_undoes_the_rest(sagas: Countermand, answer: str, booked: list[str]) -> None:
    shop = Restaurant()
    agent = sagas.wrap(shop.graph("book:table", "drop:17"), approvals="text", on_rollback="return")

    question = say(agent, "go")
    assert all(part in question for part in ("there is no booking 17", "table", "yes", "no"))
    assert shop.booked == ["table"]
    reply = say(agent, answer)

    report = sagas.report(agent, THREAD)
    assert report
    assert (shop.booked, shop.made, report.state) == (booked, ["table"], "committed" if booked else "compensated")
    assert reply == "Done." if booked else "there is no booking 17" in reply
    assert not agent.get_state(THREAD).next


@pytest.mark.parametrize(
    "script", [("drop:17", "book:table"), ("book:table drop:17 drop:18",), ("book:table drop:down",)]
)
async def test_one_question_covers_the_run_whatever_the_order_of_its_calls(sagas: Countermand, script: Any) -> None:
    shop = Restaurant(max_attempts=1, classify=lambda call: "busy" if isinstance(call.error, OSError) else None)
    plain = shop.graph(*script)

    (question,) = (await sagas.wrap(plain).ainvoke(GO, THREAD))["__interrupt__"]

    (action,) = question.value["action_requests"]
    assert (action["name"], len(action["args"]["done"])) == ("keep_the_rest", 1)
    assert len(action["args"]["not_done"]) == " ".join(script).count("drop")
    # Any process of the application can take the answer.
    agent = sagas.wrap(plain)
    assert (await agent.aget_state(THREAD)).interrupts == (question,)
    result = await agent.ainvoke(KEEP, THREAD)
    assert (result.report.state, result["messages"][-1].text, shop.booked) == ("committed", "Done.", ["table"])


@pytest.mark.parametrize("script", [("drop:17",), ("book:table", "drop:17", "drop:71")])
def test_nothing_is_asked_if_nothing_would_be_lost(sagas: Countermand, script: Any) -> None:
    shop = Restaurant(alternatives=["what"])

    result = sagas.wrap(shop.graph(*script)).invoke(GO, THREAD)

    assert ("__interrupt__" in result, shop.cancelled) == (False, [])


@pytest.mark.parametrize(
    ("script", "options"),
    [
        ("book:table book:car drop:17", {}),
        ("book:table drop:17", {"policy": Policy(all_or_none=(("book", "drop"),))}),
        ("book:table drop:17", {"policy": Policy(all_or_none=(("book", "mail"),))}),
        ("book:table drop:17", {"approvals": "inbox"}),
    ],
)
def test_without_a_choice_the_rest_is_undone(sagas: Countermand, script: str, options: Any) -> None:
    shop = Restaurant()

    with pytest.raises(SagaRolledBack):
        sagas.wrap(shop.graph(script), **options).invoke(GO, THREAD)

    assert (shop.made, shop.booked) == (["table"], [])


def test_a_run_that_cannot_pause_is_undone_and_says_why(sagas: Countermand) -> None:
    shop = Restaurant()

    with pytest.raises(SagaRolledBack, match="checkpointer"):
        sagas.wrap(shop.agent("book:table", "drop:17", tools=shop.tools)).invoke(GO)
    with pytest.raises(SagaRolledBack), sagas.transaction():
        sagas.wrap(shop.graph("book:table", "drop:17")).invoke(GO, THREAD)

    assert (shop.made, shop.booked) == (["table", "table"], [])


def test_new_input_in_place_of_an_answer_undoes_the_rest(sagas: Countermand) -> None:
    shop = Restaurant()
    agent = sagas.wrap(create_agent(Obedient(script=[]), [shop.book, shop.drop], checkpointer=InMemorySaver()))
    agent.invoke({"messages": ["book:table drop:17"]}, THREAD)

    result = agent.invoke({"messages": ["book:taxi"]}, THREAD)

    assert (shop.booked, "__interrupt__" in result, agent.get_state(THREAD).interrupts) == (["taxi"], False, ())
    assert "table" in result["messages"][-1].text


async def test_a_late_yes_keeps_nothing(sagas: Countermand) -> None:
    shop = Restaurant()
    async with Countermand(name=uuid.uuid4().hex, settings=sagas.settings, resume_within=timedelta(seconds=1)) as hasty:
        agent = hasty.wrap(shop.graph("book:table", "drop:17"))
        await agent.ainvoke(GO, THREAD)

        async def is_undone() -> bool:
            return not shop.booked

        await until(is_undone)

        with pytest.raises(SagaRolledBack):
            await agent.ainvoke(KEEP, THREAD)


def test_other_words_reach_the_model_and_the_rest_still_waits(sagas: Countermand) -> None:
    shop = Restaurant(alternatives=["what"])
    plain = create_agent(Obedient(script=[]), [shop.book, shop.drop], checkpointer=InMemorySaver())
    agent = sagas.wrap(plain, approvals="text")
    first = say(agent, "book:table drop:17")

    second = say(agent, "drop:18")
    assert (second.startswith("Done.\n\n"), second.endswith(first[-40:]), shop.booked) == (True, True, ["table"])

    assert (say(agent, "drop:71"), shop.booked, shop.others) == ("Done.", ["table"], set())


def test_an_answer_counts_once(sagas: Countermand) -> None:
    shop = Restaurant()
    agent = sagas.wrap(shop.graph("book:table", "drop:17"))
    config: Any = {"configurable": {**THREAD["configurable"], "idempotency_key": uuid.uuid4().hex}}

    asked = [agent.invoke(GO, config)["__interrupt__"] for _ in range(2)]
    replies = [agent.invoke(KEEP, THREAD)["messages"][-1].text for _ in range(2)]
    with pytest.raises(AnswerConflict):
        agent.invoke(UNDO, THREAD)

    assert (asked[0] == asked[1], replies, shop.made, shop.booked) == (True, ["Done."] * 2, ["table"], ["table"])
    assert "__interrupt__" not in agent.invoke(GO, config)


@pytest.mark.parametrize("approvals", ["text", "structured"])
@pytest.mark.parametrize("keeps", [True, False])
@pytest.mark.parametrize("script", [("book:table", "drop:17", "mail:ada"), ("book:table drop:17 mail:ada",)])
def test_the_question_comes_before_an_irreversible_call(
    sagas: Countermand, script: Any, approvals: Any, keeps: bool
) -> None:
    shop = Restaurant()
    agent = sagas.wrap(shop.graph(*script), approvals=approvals, on_rollback="return")
    answers = {"text": [Command(resume="no"), Command(resume="yes")], "structured": [UNDO, KEEP]}

    assert (len(agent.invoke(GO, THREAD)["__interrupt__"]), shop.sent) == (1, [])
    result = agent.invoke(answers[approvals][keeps], THREAD)

    assert "__interrupt__" not in result
    assert (shop.booked, shop.sent, shop.made) == (["table"] * keeps, ["ada"] * keeps, ["table"])


@pytest.mark.parametrize("version", ["v1", "v2"])
@pytest.mark.parametrize("form", ["node", "entrypoint"])
def test_plain_code_that_handles_the_refusal_is_asked_too(sagas: Countermand, form: str, version: Any) -> None:
    shop = Restaurant()
    runs = []

    def work(_state: Any) -> Any:
        runs.append(shop.book("table"))
        with pytest.raises(ToolException):
            shop.drop("17")
        return {"messages": [("ai", "Booked.")]} if form == "node" else "Booked."

    saver = InMemorySaver()
    agent = sagas.wrap(chain(work, checkpointer=saver) if form == "node" else entrypoint(checkpointer=saver)(work))

    asked = agent.invoke(GO, THREAD, version=version)
    assert len(asked.interrupts if version == "v2" else asked["__interrupt__"]) == 1
    result = agent.invoke(KEEP, THREAD)

    assert (result if form == "entrypoint" else result["messages"][-1].text) == "Booked."
    assert (len(runs), shop.booked) == (1, ["table"])


def test_a_stream_ends_with_the_question(sagas: Countermand) -> None:
    shop = Restaurant()
    agent = sagas.wrap(shop.graph("book:table", "drop:17"))

    *_, last = agent.stream(GO, THREAD, stream_mode="updates")
    assert last == {"__interrupt__": agent.get_state(THREAD).interrupts}
    with pytest.raises(SagaRolledBack):
        [*agent.stream(UNDO, THREAD)]

    assert (shop.booked, agent.get_state(THREAD).interrupts) == ([], ())


def test_the_application_asks_in_its_own_words(sagas: Countermand) -> None:
    shop = Restaurant()

    def ask(choice: Any) -> YesNoQuestion:
        return YesNoQuestion(f"{choice.done[0].args['what']} behalten?", yes="ja", no="nein")

    agent = sagas.wrap(shop.graph("book:table", "drop:17"), approvals="text", notice={"keep": ask})

    assert (say(agent, "go"), say(agent, "Ja"), shop.booked) == ("table behalten?", "Done.", ["table"])


@pytest.mark.parametrize(("answer", "verdict"), [("yes", "allowed"), ("no", "refused")])
async def test_the_audit_log_has_the_answer(sagas: Countermand, answer: str, verdict: str) -> None:
    agent = sagas.wrap(Restaurant().graph("book:table", "drop:17"), approvals="text", on_rollback="return")
    await agent.ainvoke(GO, THREAD)
    report = (await agent.ainvoke(Command(resume=answer), THREAD)).report

    async def verdicts() -> list[str]:
        with read_log(log_location(sagas.settings)) as log:
            entries = [entry for leaf in log.leaves_of(report.id) for entry in read_leaf(leaf).entries]
        return [each.verdict for each in entries if isinstance(each, VerdictEntry) and each.tool == "keep_the_rest"]

    await until(verdicts)
    assert await verdicts() == [verdict]


def test_a_read_has_nothing_to_ask_about() -> None:
    def look(what: str) -> str:
        return what

    with pytest.raises(ToolDeclarationError, match="remove optional='ask'"):
        read_only(optional="ask")(look)
