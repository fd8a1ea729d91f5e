"""A user's own agent with pending calls, an outbox, and a saga over several messages."""

import asyncio
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any, cast

import pytest
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command
from temporalio.client import Client

from countermand import (
    AccessDenied,
    Countermand,
    Failed,
    KeepOpenMiddleware,
    Limit,
    Limits,
    Pending,
    Policy,
    Principal,
    SagaRolledBack,
    compensable,
)
from countermand.agents.langgraph.builtin_tools import abort_transaction
from countermand.agents.langgraph.calls.scope import CallScope
from countermand.agents.langgraph.transaction.transaction import Transaction
from countermand.operations import InvalidCompletion, StepCompletion, complete, settled
from countermand.testing.servers import until
from countermand.tools.adapters.saga_tool import current_scope
from tests.support.own_graphs import GO, THREAD, Desk, chain
from tests.support.providers.pending_transfers import Bank


@pytest.mark.real_temporal
async def test_a_pending_call_interrupts_until_it_is_done(sagas: Countermand, desk: Desk) -> None:
    bank = Bank()
    agent = sagas.wrap(desk.agent("book:room", "pay:a mail:b", tools=bank.tools, checkpointer=InMemorySaver()))

    for given in (GO, None):
        interrupts = (await agent.ainvoke(given, THREAD))["__interrupt__"]
        assert interrupts[0].value["pending"]["url"] == "https://bank.example"
    bank.answer = {"receipt": 7}
    state = await agent.ainvoke(None, THREAD)

    assert [message.text for message in state["messages"][-3:]] == ['{"receipt": 7}', "sent", "Done."]
    assert (desk.booked, sorted(bank.log)) == (["room"], ["mail b", "pay a"])


async def test_a_pending_call_that_fails_is_a_refusal(sagas: Countermand, desk: Desk) -> None:
    bank = Bank()
    agent = sagas.wrap(desk.agent("book:room", "pay:a", tools=bank.tools, checkpointer=InMemorySaver()))
    await agent.ainvoke(GO, THREAD)
    bank.answer = Failed(reason="declined")

    with pytest.raises(SagaRolledBack, match="declined"):
        await agent.ainvoke(Command(resume=True), THREAD)
    assert (desk.booked, bank.log) == ([], ["pay a"])


async def test_a_completion_must_fit_the_annotation(sagas: Countermand, desk: Desk, temporal_local: Client) -> None:
    agent = sagas.wrap(desk.agent("pay:a", tools=Bank().tools, checkpointer=InMemorySaver()))
    key = (await agent.ainvoke(GO, THREAD))["__interrupt__"][0].value["pending"]["key"]
    with pytest.raises(InvalidCompletion, match="not a result of pay"):
        await complete(temporal_local, StepCompletion(key=key, status="done", result={"receipt": "seven"}))
    await complete(temporal_local, StepCompletion(key=key, status="done", result={"receipt": 7}))

    assert (await agent.ainvoke(None, THREAD))["messages"][-2].text == '{"receipt": 7}'


def test_without_a_checkpointer_the_call_blocks_and_streams_its_wait(sagas: Countermand, desk: Desk) -> None:
    bank = Bank(poll_after=timedelta(seconds=0.1))
    agent = sagas.wrap(desk.agent("pay:a", "book:room", tools=bank.tools), progress=True)

    for chunk in agent.stream(GO, stream_mode="custom"):
        if chunk["countermand"] == "pending":
            assert (chunk["pending"]["reference"], desk.booked) == ("p1", [])
            bank.answer = {"receipt": 7}

    assert (desk.booked, bank.log) == (["room"], ["pay a"])


async def test_a_mail_that_comes_first_waits_for_the_commit(sagas: Countermand, desk: Desk) -> None:
    bank = Bank(outbox=True)
    with pytest.raises(SagaRolledBack):
        await sagas.wrap(desk.agent("mail:a", "book:flight", "book:car", tools=bank.tools)).ainvoke(GO)
    state = await sagas.wrap(desk.agent("mail:b", "book:room", tools=bank.tools)).ainvoke(GO)

    assert '"queued"' in state["messages"][2].text
    assert (desk.booked, bank.log) == (["room"], ["mail b"])


class Trip:
    """Each message is answered by a new agent, as another process would."""

    def __init__(self, sagas: Countermand, desk: Desk, **terms: Any) -> None:
        terms.setdefault("keep_open", timedelta(hours=1))
        self._sagas, self._desk, self._terms = sagas, desk, terms
        middleware = [KeepOpenMiddleware()] if terms["keep_open"] else []
        self.options: dict[str, Any] = {"middleware": middleware, "checkpointer": InMemorySaver()}

    def agent(self, *script: str, **options: Any) -> Any:
        return self._sagas.wrap(self._desk.agent(*script, **self.options, **options), **self._terms)

    def confirming(self, *script: str) -> Any:
        """The agent for a block that commits, within which ``keep_open`` could not apply."""
        terms = {name: value for name, value in self._terms.items() if name != "keep_open"}
        return self._sagas.wrap(self._desk.agent(*script, **self.options), **terms)

    async def say(self, *script: str) -> dict[str, Any]:
        return await self.agent(*script).ainvoke(GO, THREAD)


@pytest.mark.parametrize(("third", "why"), [("car", "no cars left"), ("boat", "may be called 2 times")])
async def test_a_later_refusal_undoes_the_earlier_messages(
    sagas: Countermand, desk: Desk, third: str, why: str
) -> None:
    trip = Trip(sagas, desk, policy=Policy(limits=Limits(tools={"book": Limit(count=2 + (third == "car"))})))
    for message in ("book:flight", "", "book:hotel"):
        assert (await trip.say(message))["open_until"] > datetime.now(UTC)
    assert desk.booked == ["flight", "hotel"]

    with pytest.raises(SagaRolledBack, match=why):
        await trip.say(f"book:{third}")
    assert desk.cancelled == [1, 0]


async def test_the_model_or_the_application_commits(sagas: Countermand, desk: Desk) -> None:
    trip = Trip(sagas, desk)
    await trip.say("book:flight")
    assert (await trip.say("commit_transaction:"))["open_until"] is None
    await trip.say("book:hotel")
    async with sagas.transaction():
        await trip.confirming().ainvoke(None, THREAD)

    with pytest.raises(SagaRolledBack):
        await trip.say("book:taxi", "book:car")
    assert desk.booked == ["flight", "hotel"]


async def test_silence_rolls_back_and_the_thread_learns_it(sagas: Countermand, desk: Desk) -> None:
    trip = Trip(sagas, desk, keep_open=timedelta(seconds=0.2))
    await trip.say("book:flight")
    await until(lambda: asyncio.to_thread(lambda: desk.cancelled))

    state = await trip.say()
    assert "no reply came by" in state["messages"][-3].text
    assert state["open_until"] is None


async def test_a_thread_learns_the_end_of_a_rollback_that_outlasts_a_message(sagas: Countermand, desk: Desk) -> None:
    @compensable(undo=lambda _: Pending(reference="r1", deadline=timedelta(days=1)), refusals=())
    def charge(what: str) -> str:
        return what

    trip, client = Trip(sagas, desk, keep_open=None), await sagas.client()
    trip.options["tools"] = [charge]
    with pytest.raises(SagaRolledBack) as rolled_back:
        await trip.say("charge:a", "book:car")
    await trip.say("book:taxi")
    await complete(client, StepCompletion(key=rolled_back.value.report.pending[0].key, status="done"))
    await settled(client, rolled_back.value.report)

    await trip.say()
    first, last = [message.text for message in (await trip.say())["messages"] if "Reference:" in message.text]
    assert "still working on the cancellation" in first
    assert last.startswith("An earlier")
    assert "Nothing of it remains in effect." in last


async def test_a_message_during_a_payment_is_read_after_it(sagas: Countermand, desk: Desk) -> None:
    trip, bank = Trip(sagas, desk), Bank()
    trip.options["tools"] = bank.tools
    await trip.say("pay:a")
    assert "__interrupt__" in await trip.say()
    bank.answer = {"receipt": 7}

    state = await trip.say("commit_transaction:")

    assert [message.type for message in state["messages"][:5]] == ["human", "ai", "tool", "human", "human"]
    assert (state["open_until"], bank.log) == (None, ["pay a"])


@pytest.mark.parametrize(
    ("decision", "booked"), [("commit_transaction:", ["room"]), ("mail:b", ["room"]), ("give_up:", [])]
)
async def test_an_interrupt_does_not_reopen_a_saga_that_has_to_end(
    sagas: Countermand, desk: Desk, decision: str, booked: list[str]
) -> None:
    def give_up() -> str:
        """Abort."""
        return abort_transaction.invoke({"reason": "too expensive"})

    bank = Bank()
    agent = Trip(sagas, desk).agent("book:room", decision, "pay:a", tools=[*bank.tools, give_up])
    # After an abort, the payment is refused, and the first run already rolls back.
    with suppress(SagaRolledBack):
        await agent.ainvoke(GO, THREAD)
        bank.answer = {"receipt": 7}
        assert (await agent.ainvoke(None, THREAD))["open_until"] is None
    assert desk.booked == booked


@pytest.mark.parametrize("by_model", [False, True])
async def test_another_user_of_the_thread_can_not_commit(sagas: Countermand, desk: Desk, by_model: bool) -> None:
    def current_user(_runtime: object) -> Principal:
        return user

    user, trip = Principal(user="ada"), Trip(sagas, desk, principal=current_user)
    await trip.say("book:room")
    user = Principal(user="eve")

    with pytest.raises(AccessDenied, match="another principal"):
        async with sagas.transaction(principal=None if by_model else user):
            await trip.confirming("commit_transaction:").ainvoke(GO if by_model else None, THREAD)
    assert desk.booked == ["room"]


async def test_a_call_that_was_locking_beside_a_pending_one_is_made_later(sagas: Countermand) -> None:
    bank, desk = Bank(), Desk(locks="beside-pending:{args.what}")
    holder = Trip(sagas, desk)
    await holder.say("book:room")
    agent = Trip(sagas, desk, keep_open=None).agent("pay:a book:room", tools=bank.tools)
    await agent.ainvoke(GO, THREAD)
    await holder.say("commit_transaction:")
    await agent.ainvoke(None, THREAD)
    bank.answer = {"receipt": 7}

    await agent.ainvoke(None, THREAD)

    assert (desk.booked, bank.log) == (["room", "room"], ["pay a"])


def test_a_saga_still_awaits_a_message_after_a_late_task_has_saved_its_state(sagas: Countermand, desk: Desk) -> None:
    transactions: list[Transaction] = []

    def book(_state: object) -> None:
        desk.book(f"night {len(transactions)}")
        transactions.append(cast("CallScope", current_scope()).transaction)

    agent = sagas.wrap(chain(book, checkpointer=InMemorySaver()), keep_open=timedelta(minutes=1))
    agent.invoke(GO, THREAD)
    transactions[0].engine.submit(transactions[0].save()).result()

    agent.invoke(GO, THREAD)

    assert desk.booked == ["night 0", "night 1"]
