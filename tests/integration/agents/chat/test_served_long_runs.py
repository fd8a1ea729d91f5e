"""A served graph whose saga waits: for the next message, or for a provider."""

import asyncio
from datetime import timedelta
from typing import Any, NotRequired

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import AgentState, before_agent

from countermand import AccessDenied, Countermand, KeepOpenMiddleware, Principal
from countermand.agents.chat.served_graph import ServedGraph
from countermand.servers.web.saga_detail import read_view
from countermand.testing import until
from tests.support.contexts import settled_context
from tests.support.own_graphs import Desk, Obedient
from tests.support.providers.pending_transfers import Bank
from tests.support.providers.slow_bank import awaited


class Counted(AgentState[Any]):
    runs: NotRequired[int]


@before_agent(state_schema=Counted)
def count_runs(state: Counted, _runtime: object) -> dict[str, Any]:
    return {"runs": state.get("runs", 0) + 1}


def serve(sagas: Countermand, *tools: Any, keep_open: timedelta | None = timedelta(hours=1)) -> ServedGraph:
    middleware: list[Any] = [KeepOpenMiddleware(), count_runs]
    agent: Any = create_agent(Obedient(script=()), tools, middleware=middleware)
    return sagas.serve(sagas.wrap(agent, keep_open=keep_open), name="travel")


@pytest.mark.real_temporal
@pytest.mark.parametrize(("last", "commits"), [("commit_transaction:", True), ("book:car", False)])
def test_the_last_message_decides_about_all(sagas: Countermand, desk: Desk, last: str, commits: bool) -> None:
    bank = Bank(outbox=True)
    served = serve(sagas, desk.book, *bank.tools)
    chat = sagas.chat(served, principal=Principal(user="ada"))
    for message in ("book:seat mail:a", "book:seat"):
        assert "Nothing is final yet" in chat.say(message).text
    assert (desk.booked, bank.log) == (["seat", "seat"], [])

    with pytest.raises(AccessDenied):
        sagas.chat(served, session=chat.session, principal=Principal(user="eve")).say("commit_transaction:")
    turn = chat.say(last)

    ended = ("committed", [], ["mail a"], {"runs": 3}) if commits else ("compensated", [1, 0], [], {})
    assert (turn.ending, desk.cancelled, bank.log, turn.thread.values) == ended


async def test_silence_undoes_the_effects_and_the_state(sagas: Countermand, desk: Desk) -> None:
    chat, client = sagas.chat(serve(sagas, desk.book, keep_open=timedelta(seconds=0.2))), await sagas.client()
    await client.get_workflow_handle((await chat.asay("book:flight")).saga.id).result()

    async def has_notice() -> bool:
        return "no reply came by" in str(await settled_context(client, chat.session))

    # The session adds it after the saga has ended.
    await until(has_notice)
    turn = await chat.asay("commit_transaction:")
    assert (turn.ending, turn.thread.values, desk.booked) == ("no_effect", {"runs": 1}, [])
    assert "Nothing is open" in turn.messages[1].text


async def test_the_page_shows_a_pending_call_and_a_cancel_recalls_it(sagas: Countermand, desk: Desk) -> None:
    bank, client = Bank(), await sagas.client()
    chat = sagas.chat(serve(sagas, desk.book, *bank.tools))
    opened = await chat.asay("book:flight")
    paying = asyncio.create_task(chat.asay("pay:a"))
    await awaited(client, opened.saga.id)

    shown = (await read_view(client, f"{chat.session}/t1")).steps[-1].pending
    paying.cancel()
    await asyncio.wait([paying])

    assert (shown and shown.url, desk.booked, bank.log) == ("https://bank.example", [], ["pay a", "recall p1"])


async def test_a_line_neither_blocks_its_batch_nor_stays_open(sagas: Countermand, desk: Desk) -> None:
    bank = Bank(poll_after=timedelta(seconds=0.1))
    served, lines = serve(sagas, desk.book, *bank.tools), ["pay:a commit_transaction:", "book:hotel"]
    batch = asyncio.create_task(sagas.arun_batch(lines, graph=served, concurrency=1))

    await until(lambda: asyncio.to_thread(lambda: desk.cancelled))
    bank.answer = {"receipt": 7}

    assert [line.ending for line in await batch] == ["committed", "compensated"]
    assert (bank.log, desk.booked) == (["pay a"], [])


def test_a_later_message_does_not_unsettle_an_alternative(sagas: Countermand) -> None:
    desk = Desk(alternatives=["what"])
    chat = sagas.chat(serve(sagas, desk.book))
    chat.say("book:car book:bike")

    assert (chat.say("book:room commit_transaction:").ending, desk.booked) == ("committed", ["bike", "room"])


def test_the_application_writes_a_reply_that_is_not_final(sagas: Countermand, desk: Desk) -> None:
    texts: Any = {"reply": lambda reply: f"{reply.answer} Gilt bis {reply.open_until:%Y}, {reply.principal.user}."}
    agent: Any = create_agent(Obedient(script=()), [desk.book], middleware=[KeepOpenMiddleware()])
    served = sagas.serve(sagas.wrap(agent, keep_open=timedelta(hours=1), notice=texts), name="travel")
    chat = sagas.chat(served, principal=Principal(user="ada"))

    held = chat.say("book:seat")
    committed = chat.say("commit_transaction:")

    assert held.text == f"{held.messages[-1].text} Gilt bis {held.open_until:%Y}, ada."
    assert (committed.text, desk.booked) == (committed.messages[-1].text, ["seat"])
