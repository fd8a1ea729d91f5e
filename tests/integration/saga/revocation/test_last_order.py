"""``last=True`` revokes the last order, or nothing."""

import asyncio
import uuid
from contextlib import nullcontext, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from langchain.agents import create_agent
from langchain_core.tools import tool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import MessagesState
from langgraph.types import interrupt

from countermand import (
    Countermand,
    KeepOpenMiddleware,
    Policy,
    Principal,
    SagaRolledBack,
    Selection,
    compensable,
    irreversible,
)
from countermand.agents import revoke_transaction
from countermand.agents.chat.client import ChatClient
from countermand.cli.commands.chat.repl import ChatTerminal
from countermand.operations import NotRevocable
from tests.support.own_graphs import Desk, Obedient, chain, simulated_settings


@pytest.mark.parametrize("unfinished", ["paused", "lost", "unapproved"])
@pytest.mark.parametrize(
    ("orders", "thread", "stays"),
    [
        ("ada:flight ada:unfinished", None, True),
        ("ada:flight ada:unfinished", "unfinished", True),
        ("ada:flight ada:unfinished", "flight", False),
        ("ada:flight bob:unfinished", None, False),
    ],
)
def test_it_does_not_reach_past_an_unfinished_order_of_its_selection(
    desk: Desk, tmp_path: Path, *, unfinished: str, orders: str, thread: str | None, stays: bool
) -> None:
    def book(state: MessagesState) -> None:
        what = state["messages"][-1].text
        desk.book(unfinished if what == "unfinished" else what)
        if what == "unfinished":
            interrupt("Is this right?")

    ada = Principal(user="ada")
    selection = Selection(last=True, thread=thread) if thread else Selection(last=True)
    with Countermand(desk.book, name=uuid.uuid4().hex, settings=simulated_settings(tmp_path)) as sagas:
        for order in orders.split():
            user, what = order.split(":")
            config: Any = {"configurable": {"thread_id": what}}
            needs_approval = what == "unfinished" and unfinished == "unapproved"
            policy = Policy(approvals={"book": "always" if needs_approval else "never"})
            agent = sagas.wrap(
                chain(book, checkpointer=InMemorySaver()),
                on_interrupt="hold",
                principal=Principal(user=user),
                policy=policy,
            )
            with suppress(SagaRolledBack):
                agent.invoke({"messages": [what]}, config)

        with pytest.raises(NotRevocable, match="still under way or needs attention") if stays else nullcontext():
            preview = sagas.preview_revoke(selection, by="ada", scope=ada)
            sagas.confirm_revoke(preview.id, by="ada", reason="undo that", scope=ada)

    assert ("flight" in desk.booked) == stays


def test_an_earlier_order_that_needs_attention_is_no_obstacle(sagas: Countermand, desk: Desk) -> None:
    user = Principal(user=uuid.uuid4().hex)
    for what in ("lost", "flight"):
        with suppress(SagaRolledBack), sagas.transaction(principal=user):
            desk.book(what)

    preview = sagas.preview_revoke(Selection(last=True), by="web", scope=user)

    assert [saga.summary for saga in preview.sagas] == ["Book: flight"]


@pytest.mark.parametrize(
    "later",
    [["book:lost"], ["give:card"], ["ship:parcel", "revoke_transaction:"]],
    ids=["in doubt", "irreversible", "its undo has failed"],
)
def test_the_models_tool_does_not_reach_past_the_last_order(desk: Desk, tmp_path: Path, later: list[str]) -> None:
    def hand_over(what: str) -> str:
        """Hand something over."""
        return what

    give = irreversible(approval="never", refusals=())(tool("give")(hand_over))
    ship = compensable(undo=lambda _: False, refusals=())(tool("ship")(hand_over))
    with Countermand(desk.book, give, ship, name=uuid.uuid4().hex, settings=simulated_settings(tmp_path)) as sagas:
        agent: Any = create_agent(Obedient(script=()), [desk.book, give, ship, revoke_transaction])
        chat = sagas.chat(sagas.serve(agent, name="desk"))
        for message in ("book:flight", *later, "revoke_transaction:"):
            chat.say(message)

    assert desk.booked == ["flight"]


def test_the_models_tool_does_not_reach_past_the_order_that_is_kept_open(desk: Desk, tmp_path: Path) -> None:
    with Countermand(desk.book, name=uuid.uuid4().hex, settings=simulated_settings(tmp_path)) as sagas:
        agent: Any = create_agent(
            Obedient(script=()), [desk.book, revoke_transaction], middleware=[KeepOpenMiddleware()]
        )
        chat = sagas.chat(sagas.serve(sagas.wrap(agent, keep_open=timedelta(hours=1)), name="desk"))
        for message in ("book:flight", "commit_transaction:", "book:hotel", "revoke_transaction:"):
            chat.say(message)

        assert "flight" in desk.booked


@pytest.mark.parametrize("by_model", [True, False], ids=["revoke_transaction", "last"])
@pytest.mark.parametrize(
    ("messages", "left"),
    [
        ("hotel flight hotel undo", ["car", "flight"]),
        ("flight hotel hotel undo undo", ["car"]),
        ("flight car undo", ["car", "flight"]),
    ],
    ids=["of this chat", "undone since", "of another chat"],
)
def test_a_repeat_stands_for_the_order_whose_result_it_got(
    tmp_path: Path, messages: str, left: list[str], *, by_model: bool
) -> None:
    booked: list[str] = []

    @compensable(undo=lambda call: booked.remove(call.result), once_per="{args.what}", refusals=())
    def book(what: str) -> str:
        """Book something."""
        booked.append(what)
        return what

    with Countermand(book, name=uuid.uuid4().hex, settings=simulated_settings(tmp_path)) as sagas:
        agent: Any = create_agent(Obedient(script=()), [book, revoke_transaction])
        served = sagas.serve(agent, name="desk")
        sagas.chat(served).say("book:car")
        chat = sagas.chat(served)
        for message in messages.split():
            if message != "undo":
                chat.say(f"book:{message}")
            elif by_model:
                chat.say("revoke_transaction:")
            else:
                with suppress(NotRevocable):
                    preview = sagas.preview_revoke(Selection(thread=chat.session, last=True), by="ada")
                    sagas.confirm_revoke(preview.id, by="ada", reason="undo that")

        assert booked == left
        # Without ``last``, a repeat is no order.
        assert len(sagas.preview_revoke(Selection(tool="book"), by="ada").sagas) == len(left)


def test_undo_at_the_terminal_leaves_another_users_thread_of_the_same_name(desk: Desk, tmp_path: Path) -> None:
    name, settings = uuid.uuid4().hex, simulated_settings(tmp_path)
    with Countermand(desk.book, name=name, settings=settings) as sagas, asyncio.Runner() as runner:
        agent: Any = create_agent(Obedient(script=()), [desk.book])
        served = sagas.serve(agent, name="desk")
        chat = ChatClient(client=runner.run(sagas.client()), task_queue=sagas.task_queue, session=name, graph=served)
        terminal = ChatTerminal(runner, chat, None, settings=settings, user="ada", yes=True, as_json=True)
        terminal.say_all(["book:flight"])
        bobs = sagas.wrap(agent, principal=Principal(user="bob"))
        bobs.invoke({"messages": ["book:hotel"]}, {"configurable": {"thread_id": name}})

        terminal.say_all(["/undo"])

    assert desk.booked == ["hotel"]


def test_undo_at_the_terminal_names_only_what_it_undoes(
    desk: Desk, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    name, settings = uuid.uuid4().hex, simulated_settings(tmp_path)
    with Countermand(desk.book, name=name, settings=settings) as sagas, asyncio.Runner() as runner:
        served = sagas.serve(create_agent(Obedient(script=()), [desk.book]), name="desk")
        chat = ChatClient(client=runner.run(sagas.client()), task_queue=sagas.task_queue, session=name, graph=served)
        terminal = ChatTerminal(runner, chat, None, settings=settings, user="ada", yes=True, as_json=False)

        terminal.say_all(["book:bike", "book:helmet", "/undo"])

    assert 'your last request, and none before it:\n  "book (helmet)" will be undone\n' in capsys.readouterr().out
    assert desk.booked == ["bike"]


def test_undo_at_the_terminal_rolls_back_its_users_open_order(desk: Desk, tmp_path: Path) -> None:
    name, settings = uuid.uuid4().hex, simulated_settings(tmp_path)
    with Countermand(desk.book, name=name, settings=settings) as sagas, asyncio.Runner() as runner:
        agent: Any = create_agent(Obedient(script=()), [desk.book], middleware=[KeepOpenMiddleware()])
        served = sagas.serve(sagas.wrap(agent, keep_open=timedelta(hours=1)), name="desk")
        chat = ChatClient(client=runner.run(sagas.client()), task_queue=sagas.task_queue, session=name, graph=served)

        def say(user: str, *messages: str) -> int:
            terminal = ChatTerminal(runner, chat, None, settings=settings, user=user, yes=True, as_json=False)
            return terminal.say_all(messages)

        say("ada", "book:flight", "commit_transaction:", "book:hotel", "book:train")
        say("bob", "/undo")
        assert desk.booked == ["flight", "hotel", "train"]

        assert say("ada", "/undo") == 0
        assert desk.booked == ["flight"]

        say("ada", "/undo", "book:boat", "commit_transaction:")
        assert desk.booked == ["boat"]
