"""What a refusal stops, and what it lets through."""

from collections.abc import Callable
from datetime import timedelta

from countermand import Policy, SagaState
from tests.support.models.chat_orders import BYE, CHARGE, MAIL, QUOTE, RESERVE, calls
from tests.support.models.desks import WHOLE_ORDERS, one_agent
from tests.support.providers.bank import BANK, DECLINED, booked
from tests.support.sagas.env import DemoEnv

SERVED = BANK


async def test_a_refusal_skips_only_the_calls_that_depend_on_it(saga_env: DemoEnv, script: Callable[..., str]) -> None:
    account = saga_env.task_queue
    message = calls(
        ("wire", {"account": account, "voucher": "c", "amount": 3}),
        ("debit", {"account": account, "voucher": "a", "amount": DECLINED}),
        ("get_voucher", {"account": account}),
        ("debit", {"account": account, "voucher": "b", "amount": 2}),
    )
    teller = one_agent(*BANK, policy=Policy(check_ownership=False), of=BANK)

    turn = await saga_env.chat(model=script(message, BYE), graph=teller).say("Post")

    assert [result.name for result in turn.messages if result.type == "tool" and "depends on debit" in result.text] == [
        "wire"
    ]
    assert [step.tool for step in turn.saga.steps if step.undo_no] == ["debit"]
    assert booked[account] == {}


async def test_a_value_from_an_earlier_message_needs_no_approval(saga_env: DemoEnv, script: Callable[..., str]) -> None:
    account = saga_env.task_queue
    foreign = calls(("redeem", {"account": account, "voucher": "v1", "amount": 1}))
    own = calls(("redeem", {"account": account, "voucher": "v7", "amount": 7}))
    teller = one_agent(*BANK, policy=Policy(approval_within=timedelta(milliseconds=1)), of=BANK)
    model = script(calls(("read_letter", {"account": account})), BYE, foreign, BYE, own, BYE)
    talk = saga_env.chat(model=model, graph=teller)

    await talk.say("My voucher is V7.")
    await talk.say("Redeem it")
    await talk.say("No, mine")

    assert [*booked[account].values()] == [7]


async def test_half_an_order_cannot_be_made_final(saga_env: DemoEnv, script: Callable[..., str]) -> None:
    model = script(QUOTE, RESERVE, CHARGE, MAIL, BYE)

    turn = await saga_env.chat(model=model, graph=WHOLE_ORDERS).say("Order")

    assert [verdict.tool for verdict in turn.verdicts if verdict.rule == "incomplete"] == ["send_confirmation"]
    assert (turn.saga.state, await saga_env.world.active_effects()) == (SagaState.COMPENSATED, [])
