"""No credential of a provider is in a history, a log, the audit log, or an error."""

import base64
import logging
import traceback
from collections.abc import AsyncGenerator
from pathlib import Path

import pytest

from countermand import SagaState, Toolset
from countermand.saga.audit.keys import create_development_key
from countermand.saga.model.errors import ToolRefused, ToolUnavailable
from countermand.tools.providers import aws, mail, stripe
from countermand.tools.providers.aws.connection import AwsAccount
from countermand.tools.providers.mail.tools import MailAccount
from countermand.tools.providers.stripe.connection import StripeAccount
from order_desk import simulated_accounts as simulated
from order_desk.order_real import TOOLSET
from order_desk.testing import WorldUnderTest
from order_desk.world.wires.routes import AWS, STRIPE
from order_desk.world.wires.smtp import PASSWORD
from tests.support.audit.audited_sagas import audited_sagas, in_the_log
from tests.support.plans import PlannedStep
from tests.support.providers.tool_calls import a_call
from tests.support.sagas.env import DemoEnv

SENDER, SESSION_TOKEN = "orders@example.com", "IQoJb3JpZ2luX2VjEXAMPLE"
REJECTED_KEY, REJECTED_PASSWORD = "sk_live_5126rejected0341", "tr0ub4dor&3"

PLAIN = (simulated.API_KEY, simulated.SECRET_KEY, SESSION_TOKEN, PASSWORD, REJECTED_KEY, REJECTED_PASSWORD)
AS_SENT = tuple(
    base64.b64encode(login.encode()).decode()
    for password in (PASSWORD, REJECTED_PASSWORD)
    for login in (password, f"\0{SENDER}\0{password}")
)
"""How SMTP sends a password, alone and with the user's name."""

HOLD = PlannedStep(
    tool="hold_card_payment",
    args={"amount": {"amount": 18_500, "currency": "usd"}, "payment_method": "pm_card_visa"},
)
LAUNCH = PlannedStep(
    tool="launch_instances", args={"image_id": "ami-0abcdef1234567890", "instance_type": "t3.small", "count": 1}
)
MAIL = PlannedStep(
    tool="send_mail",
    waive_approval="a test",
    args={"to": "ada@example.com", "subject": "Your order", "body": "Thank you."},
)


@pytest.fixture
async def audited(saga_env: DemoEnv, tmp_path: Path) -> AsyncGenerator[DemoEnv]:
    create_development_key(tmp_path)
    async with audited_sagas(saga_env.client, saga_env.world, tmp_path) as env:
        yield env


@pytest.fixture(autouse=True)
async def _accounts_in_environment(world: WorldUnderTest, monkeypatch: pytest.MonkeyPatch) -> AsyncGenerator[None]:
    """The toolsets read the environment, as in production, and find the simulated providers there."""
    server = await simulated.mail_account()
    environment = {
        "STRIPE_API_KEY": simulated.API_KEY,
        "STRIPE_API_BASE": f"{world.url}{STRIPE}",
        "AWS_ENDPOINT_URL": f"{world.url}{AWS}",
        "AWS_ACCESS_KEY_ID": "ASIAIOSFODNN7EXAMPLE",
        "AWS_SECRET_ACCESS_KEY": simulated.SECRET_KEY,
        "AWS_SESSION_TOKEN": SESSION_TOKEN,
        "SMTP_HOST": server.host,
        "SMTP_PORT": str(server.port),
        "SMTP_TLS": "none",
        "SMTP_SENDER": SENDER,
        "SMTP_USERNAME": SENDER,
        "SMTP_PASSWORD": PASSWORD,
    }
    for name, value in environment.items():
        monkeypatch.setenv(name, value)

    async def mail_account() -> MailAccount:
        return MailAccount()

    accounts = Toolset(
        stripe.account_toolset(StripeAccount),
        aws.account_toolset(lambda: AwsAccount(region="us-east-1")),
        mail.account_toolset(mail_account),
    )
    async with accounts.connected():
        yield


def contents(folder: Path) -> dict[str, str]:
    return {file.name: file.read_bytes().decode(errors="replace") for file in folder.rglob("*") if file.is_file()}


def found_in(places: dict[str, str]) -> list[tuple[str, str]]:
    return [(place, secret) for place, text in places.items() for secret in PLAIN + AS_SENT if secret in text]


async def test_no_credential_is_in_a_history_or_log(
    audited: DemoEnv, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    caplog.set_level(logging.DEBUG)
    for operation in ("stripe.create_payment_intent", "ec2.RunInstances"):
        await audited.world.fault(operation, "reset", effect="after", nth=1)
    placed = await audited.run_plan(HOLD, LAUNCH, MAIL)
    assert placed.state is SagaState.COMMITTED, placed

    monkeypatch.setenv("STRIPE_API_KEY", REJECTED_KEY)
    monkeypatch.setenv("SMTP_PASSWORD", REJECTED_PASSWORD)
    await audited.world.fault("ec2.RunInstances", "http_403")
    rejected = [await audited.run_plan(step) for step in (HOLD, LAUNCH, MAIL)]
    causes = [report.cause.message if report.cause else "" for report in rejected]
    for cause, expected in zip(causes, ("STRIPE_API_KEY", "OperationNotPermitted", "SMTP_PASSWORD"), strict=True):
        assert expected in cause

    for report in (placed, *rejected):
        await in_the_log(tmp_path, report.id, report.state)
    places = {"log": caplog.text}
    for saga_id in audited.started:
        places[saga_id] = (await audited.client.get_workflow_handle(saga_id).fetch_history()).to_json()
    places |= contents(tmp_path)
    assert found_in(places) == []


async def test_no_error_repeats_a_credential_with_a_line_end(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Files of secrets often end with one. HTTP clients reject such a header with an error that quotes it."""
    caplog.set_level(logging.DEBUG)
    monkeypatch.setenv("STRIPE_API_KEY", f"{simulated.API_KEY}\n")
    monkeypatch.setenv("AWS_SESSION_TOKEN", f"{SESSION_TOKEN}\n")
    monkeypatch.setenv("SMTP_PASSWORD", f"{PASSWORD}\n")
    errors: dict[str, str] = {}
    for step in (HOLD, LAUNCH, MAIL):
        tool = TOOLSET[step.tool]
        try:
            # Another region, because clients keep their credentials.
            async with aws.account_toolset(lambda: AwsAccount(region="eu-west-1")).connected():
                await tool.forward(a_call(), tool.args.model_validate(step.args))
        except (ToolRefused, ToolUnavailable) as error:
            errors[step.tool] = "".join(traceback.format_exception(error))
    assert errors.keys() == {LAUNCH.tool, MAIL.tool}
    assert found_in(errors | {"log": caplog.text}) == []
