"""A queued call runs when its saga commits, or never."""

from collections.abc import Callable

import pytest

from countermand import Agent, PlannedStep, Policy, SagaState, Team
from countermand.saga.recovery.recover import recover
from countermand.saga.recovery.sagas import read_report
from countermand.saga.recovery.undo_saga import UndoSaga
from countermand.testing.env import SagaEnv
from countermand.testing.servers import until
from tests.support.models.chat_orders import BYE, COMMIT, calls
from tests.support.providers.slow_bank import BOOKS, SLOW_BANK, Books, awaited

SERVED = SLOW_BANK
TEAM = Team(agents=(Agent(name="desk", instructions="Go.", tools=tuple(SLOW_BANK)),))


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


async def test_a_model_learns_of_the_queue_and_can_go_back(saga_env: SagaEnv, script: Callable[..., str]) -> None:
    mails = [calls(("mail_later", {"what": what})) for what in "ab"]
    model = script(mails[0], calls(("undo_to", {"step_no": 0})), mails[1], COMMIT, BYE)
    turn = await saga_env.chat(model=model, team=TEAM).say("Go.")

    assert '"queued"' in turn.messages[1].text
    assert BOOKS[turn.saga.id].mails == ["b"]


async def test_no_recovery_commits_without_a_queued_call(saga_env: SagaEnv, script: Callable[..., str]) -> None:
    mails = calls(("mail_later", {"what": "a"}), ("mail_now", {"what": "b"}))
    team = TEAM.model_copy(update={"policy": Policy(approvals={"book_item": "always"})})
    turn = await saga_env.start_turn("Go.", model=script(mails, calls(("book_item", {"what": "room"}))), team=team)

    async def asks() -> object:
        return (report := await read_report(saga_env.client, turn.id)) and report.approvals

    await until(asks)
    await turn.terminate()
    await recover(saga_env.client, turn.id)

    recovery = saga_env.client.get_workflow_handle_for(UndoSaga.run, f"recover/{turn.id}")
    assert (await recovery.result()).state is SagaState.NEEDS_ATTENTION
    assert BOOKS[turn.id].mails == ["b"]


async def test_a_turn_that_is_cancelled_after_its_pivot_stops_and_needs_attention(
    saga_env: SagaEnv, script: Callable[..., str]
) -> None:
    model = script(calls(("mail_now", {"what": "a"})), calls(("slow_transfer", {})), COMMIT, BYE)
    turn = await saga_env.start_turn("Go.", model=model, team=TEAM)

    await awaited(saga_env.client, turn.id)
    await turn.cancel()

    assert ((await turn.result()).ending, BOOKS[turn.id].mails) == ("needs_attention", ["a"])
