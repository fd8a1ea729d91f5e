"""Mail over the world's SMTP server: a message is sent at most once."""

import asyncio
from datetime import timedelta
from email import message_from_bytes
from email.policy import default
from typing import cast

import pytest
from aiosmtpd.smtp import SMTP, Envelope, Session

from countermand import SagaState
from countermand.saga.model.errors import ToolRefused, ToolUnavailable
from countermand.saga.model.types import CallOutcome
from countermand.tools.providers.mail.tools import MailAccount, SendMail, account_toolset, send_mail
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


@pytest.mark.nightly
async def test_a_server_may_take_its_time_to_accept_a_mail(world: WorldUnderTest) -> None:
    await world.fault("smtp.send", "slow", nth=1, delay_s=32)
    await send_mail.declaration.forward(a_call(), SendMail(to="ada@example.com", subject="Your order", body="Thanks."))
    assert await world.operations() == ["smtp.send"]
    assert send_mail.declaration.timeout > timedelta(minutes=10)


class Server:
    """Records what a client sends, and may hang up on a command."""

    def __init__(self, *, hangs_up_on: str = "") -> None:
        self.hangs_up_on = hangs_up_on
        self.mails: list[bytes] = []
        self.has_quit = False

    async def handle_RCPT(self, smtp: SMTP, _session: Session, envelope: Envelope, to: str, _options: object) -> str:  # noqa: N802 - aiosmtpd's name
        envelope.rcpt_tos.append(to)
        return self._answer(smtp, "RCPT", "250 OK")

    async def handle_DATA(self, smtp: SMTP, _session: Session, envelope: Envelope) -> str:  # noqa: N802
        self.mails.append(envelope.original_content or b"")
        return self._answer(smtp, "DATA", "250 OK")

    async def handle_QUIT(self, smtp: SMTP, _session: Session, _envelope: Envelope) -> str:  # noqa: N802
        self.has_quit = True
        return self._answer(smtp, "QUIT", "221 Bye")

    def _answer(self, smtp: SMTP, command: str, answer: str) -> str:
        if command == self.hangs_up_on:
            cast("asyncio.Transport", smtp.transport).abort()
        return answer

    async def receive(self, mail: SendMail) -> None:
        """Let the tool send a mail to this server, which does not offer 8BITMIME."""
        loop = asyncio.get_running_loop()
        async with await loop.create_server(lambda: SMTP(self, hostname="test", decode_data=True), "127.0.0.1") as up:

            async def account() -> MailAccount:
                port = up.sockets[0].getsockname()[1]
                return MailAccount(host="127.0.0.1", port=port, tls="none", sender="orders@example.com")

            async with account_toolset(account).connected():
                await send_mail.declaration.forward(a_call(), mail)


@pytest.mark.parametrize("hangs_up_on", ["", "QUIT"])
async def test_a_server_without_8bitmime_gets_seven_bits_and_then_quit(hangs_up_on: str) -> None:
    server, mail = Server(hangs_up_on=hangs_up_on), await a_mail()

    await server.receive(mail)

    (sent,) = server.mails
    assert (sent.isascii(), server.has_quit) == (True, True)
    assert message_from_bytes(sent, policy=default).get_content().splitlines() == mail.body.splitlines()


async def test_a_connection_that_breaks_before_the_message_has_sent_nothing() -> None:
    server = Server(hangs_up_on="RCPT")
    with pytest.raises(ToolRefused, match="not sent"):
        await server.receive(await a_mail())
    assert server.mails == []


def test_the_password_is_not_shown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SMTP_PASSWORD", "correct horse")
    assert "horse" not in f"{MailAccount()!r} {MailAccount()} {MailAccount().model_dump_json()}"
