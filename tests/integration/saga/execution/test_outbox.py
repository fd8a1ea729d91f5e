"""A queued call runs when its saga commits, or never."""

from collections.abc import Callable

import pytest

from countermand import Policy, SagaState
from countermand.saga.history.load import read_report
from countermand.saga.recovery.terminated_saga import recover
from countermand.testing.servers import until
from tests.support.models.chat_orders import BYE, calls
from tests.support.models.desks import one_agent
from tests.support.plans import PlannedStep
from tests.support.providers.slow_bank import BOOKS, SLOW_BANK, Books, awaited
from tests.support.sagas.env import SagaEnv
from tests.support.sagas.segments import rolled_back

SERVED = SLOW_BANK
DESK = one_agent(*SLOW_BANK, "run_plan_script", of=SLOW_BANK)


@pytest.mark.parametrize(
    ("mails", "item", "state", "books"),
    [
        ("a b", "room", SagaState.COMMITTED, Books(booked=["room"], mails=["a", "b"])),
        ("a", "car", SagaState.COMPENSATED, Books()),
        ("bounce b", "room", SagaState.COMPENSATED, Books()),
        ("a bounce", "room", SagaState.NEEDS_ATTENTION, Books(booked=["room"], mails=["a"])),
    ],
)
async def test_a_plan_that_mails_first(
    saga_env: SagaEnv, mails: str, item: str, state: SagaState, books: Books
) -> None:
    first = (PlannedStep(tool="mail_later", args={"what": mail}) for mail in mails.split())
    report = await saga_env.run_plan(*first, PlannedStep(tool="book_item", args={"what": item}))

    assert (report.state, BOOKS[report.id]) == (state, books)


async def test_a_model_learns_of_the_queue_and_a_script_adds_to_it(
    saga_env: SagaEnv, script: Callable[..., str]
) -> None:
    scripted = calls(("run_plan_script", {"script": "mail_later(what='b')\nbook_item(what='room')"}))
    model = script(calls(("mail_later", {"what": "a"})), scripted, BYE)
    turn = await saga_env.chat(model=model, graph=DESK).say("Go.")

    assert '"queued"' in turn.messages[1].text
    assert BOOKS[turn.saga.id] == Books(booked=["room"], mails=["a", "b"])


async def test_no_recovery_commits_without_a_queued_call(saga_env: SagaEnv, script: Callable[..., str]) -> None:
    mails = calls(("mail_later", {"what": "a"}), ("mail_now", {"what": "b"}))
    desk = one_agent(*SLOW_BANK, policy=Policy(approvals={"book_item": "always"}), of=SLOW_BANK)
    turn = await saga_env.start_turn("Go.", model=script(mails, calls(("book_item", {"what": "room"}))), graph=desk)

    async def asks() -> object:
        return (report := await read_report(saga_env.client, turn.id)) and report.approvals

    await until(asks)
    await turn.terminate()
    await recover(saga_env.client, turn.id)

    assert (await rolled_back(saga_env.client, turn.id)).state is SagaState.NEEDS_ATTENTION
    assert BOOKS[turn.id].mails == ["b"]


async def test_a_turn_that_is_cancelled_after_its_pivot_stops_and_needs_attention(
    saga_env: SagaEnv, script: Callable[..., str]
) -> None:
    model = script(calls(("mail_now", {"what": "a"})), calls(("slow_transfer", {})), BYE)
    turn = await saga_env.start_turn("Go.", model=model, graph=DESK)

    await awaited(saga_env.client, turn.id)
    await turn.cancel()

    assert ((await turn.result()).ending, BOOKS[turn.id].mails) == ("needs_attention", ["a"])
