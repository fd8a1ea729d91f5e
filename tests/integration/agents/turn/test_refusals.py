"""What a refusal stops, and what it lets through."""

from collections.abc import Callable
from datetime import timedelta

from countermand import Agent, Policy, SagaState, Team
from order_desk.teams import ORDER_TEAM
from order_desk.testing import DemoEnv
from tests.support.models.chat_orders import BYE, CHARGE, COMMIT, MAIL, QUOTE, RESERVE, calls
from tests.support.providers.bank import BANK, DECLINED, booked

SERVED = BANK
TELLER = Agent(name="teller", instructions="Post.", tools=tuple(BANK))


async def test_a_refusal_skips_only_the_calls_that_depend_on_it(saga_env: DemoEnv, script: Callable[..., str]) -> None:
    account = saga_env.task_queue
    message = calls(
        ("debit", {"account": account, "voucher": "a", "amount": DECLINED}),
        ("get_voucher", {"account": account}),
        ("debit", {"account": account, "voucher": "a", "amount": 1}),
        ("debit", {"account": account, "voucher": "b", "amount": 2}),
        ("wire", {"account": account, "voucher": "c", "amount": 3}),
        ("commit", {}),
    )
    team = Team(agents=(TELLER,), policy=Policy(check_ownership=False))

    turn = await saga_env.chat(model=script(message, COMMIT, BYE), team=team).say("Post")

    assert [*booked[account].values()] == [2]
    assert [result.name for result in turn.messages if "depends on debit" in result.text] == ["debit", "wire", "commit"]


async def test_a_value_from_an_earlier_message_needs_no_approval(saga_env: DemoEnv, script: Callable[..., str]) -> None:
    account = saga_env.task_queue
    foreign = calls(("redeem", {"account": account, "voucher": "v1", "amount": 1}))
    own = calls(("redeem", {"account": account, "voucher": "v7", "amount": 7}))
    team = Team(agents=(TELLER,), policy=Policy(approval_within=timedelta(milliseconds=1)))
    talk = saga_env.chat(
        model=script(calls(("read_letter", {"account": account})), BYE, foreign, own, COMMIT, BYE), team=team
    )

    await talk.say("My voucher is V7.")
    await talk.say("Redeem it")

    assert [*booked[account].values()] == [7]


async def test_half_an_order_cannot_be_made_final(saga_env: DemoEnv, script: Callable[..., str]) -> None:
    model = script(QUOTE, RESERVE, CHARGE, MAIL, COMMIT, BYE, BYE)

    turn = await saga_env.chat(model=model, team=ORDER_TEAM).say("Order")

    assert [verdict.tool for verdict in turn.verdicts if verdict.rule == "incomplete"] == [
        "send_confirmation",
        "commit",
    ]
    assert (turn.saga.state, await saga_env.world.active_effects()) == (SagaState.COMPENSATED, [])
