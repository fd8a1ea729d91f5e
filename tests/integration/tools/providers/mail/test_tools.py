"""Mail over the world's SMTP server: a message is sent at most once."""

import pytest

from countermand import SagaState
from countermand.saga.model.errors import ToolRefused, ToolUnavailable
from countermand.saga.model.types import CallOutcome
from countermand.tools.providers.mail.tools import MailAccount, SendMail, send_mail
from order_desk.testing import WorldUnderTest
from tests.support.contract import check_tool
from tests.support.plans import PlannedStep
from tests.support.providers.tool_calls import a_call, again
from tests.support.providers.wires import WiresUnderTest
from tests.support.sagas.env import DemoEnv


async def a_mail() -> SendMail:
    return SendMail(to="ada@example.com", subject="Your order", body="Grüße,\nthe order desk")


async def test_a_mail_fulfils_the_contract(world: WorldUnderTest) -> None:
    assert await check_tool(send_mail, a_mail, WiresUnderTest(world)) == []


@pytest.mark.parametrize("to", ["ada@bücher.de", "ada@xn--bcher-kva.de", "ada@straße.de"])
async def test_a_mail_is_sent_to_an_international_domain(world: WorldUnderTest, to: str) -> None:
    await send_mail.declaration.forward(a_call(), SendMail(to=to, subject="Your order", body="Thank you."))
    assert len(await world.active_effects()) == 1


async def test_a_mail_whose_answer_was_lost_is_not_sent_again(world: WorldUnderTest) -> None:
    call = a_call()
    await world.fault("smtp.send", "drop", effect="after", nth=1)
    with pytest.raises(ToolUnavailable, match="may have been sent"):
        await send_mail.declaration.forward(call, await a_mail())
    with pytest.raises(ToolUnavailable, match="not sent again"):
        await send_mail.declaration.forward(again(call), await a_mail())
    assert await world.operations() == ["smtp.send"]


async def test_a_mail_that_the_server_rejects_was_not_sent(world: WorldUnderTest) -> None:
    await world.fault("smtp.send", "http_503", nth=1)
    with pytest.raises(ToolRefused, match="not sent"):
        await send_mail.declaration.forward(a_call(), await a_mail())
    assert await world.ledger() == []


async def test_a_saga_reports_a_mail_of_unknown_outcome(saga_env: DemoEnv) -> None:
    await saga_env.world.fault("smtp.send", "reset", effect="after", nth=1)
    args = (await a_mail()).model_dump(mode="json")
    report = await saga_env.run_plan(PlannedStep(tool="send_mail", waive_approval="a test", args=args))
    assert report.state is SagaState.NEEDS_ATTENTION
    assert [(step.outcome, step.tool) for step in report.steps] == [(CallOutcome.UNKNOWN, "send_mail")]
    assert await saga_env.world.operations() == ["smtp.send"]


def test_the_password_is_not_shown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SMTP_PASSWORD", "correct horse")
    assert "horse" not in f"{MailAccount()!r} {MailAccount()} {MailAccount().model_dump_json()}"
