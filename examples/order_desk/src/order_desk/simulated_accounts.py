"""Connects the toolsets of real providers to the simulated ones.

Without ``ACCOUNTS``, the toolsets use the accounts in the environment.
"""

from datetime import timedelta

import httpx2
from pydantic import SecretStr

from countermand import Toolset
from countermand.tools.providers.aws import AwsAccount
from countermand.tools.providers.aws import account_toolset as aws_toolset
from countermand.tools.providers.mail import MailAccount
from countermand.tools.providers.mail import account_toolset as mail_toolset
from countermand.tools.providers.stripe import StripeAccount
from countermand.tools.providers.stripe import account_toolset as stripe_toolset
from order_desk.client import configured_providers, providers_url
from order_desk.order_real import TOOLSET
from order_desk.world.wires.routes import AWS, SMTP_PORT, STRIPE
from order_desk.world.wires.smtp import PASSWORD

API_KEY = "sk_test_countermand_4eC39HqLyjWDarjtT1"
SECRET_KEY = "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY"  # noqa: S105 - AWS's example of one


def _url_and_token() -> tuple[str, str]:
    """The world's URL without its token, and the token, which the SDKs send as their own credentials."""
    url = providers_url()
    return str(url.copy_with(username=None, password=None)).removesuffix("/"), url.password


def stripe_account() -> StripeAccount:
    """The world's Stripe."""
    url, token = _url_and_token()
    return StripeAccount(
        api_key=SecretStr(f"sk_test_{token}" if token else API_KEY),
        api_base=f"{url}{STRIPE}",
        return_url="https://shop.example/paid",
    )


def aws_account() -> AwsAccount:
    """The world's AWS."""
    url, token = _url_and_token()
    return AwsAccount(
        endpoint_url=f"{url}{AWS}",
        region="us-east-1",
        access_key_id=token or "AKIAIOSFODNN7EXAMPLE",
        secret_access_key=SecretStr(SECRET_KEY),
        visible_within=timedelta(seconds=0.5),
    )


async def mail_account() -> MailAccount:
    """The world's mail server."""
    async with httpx2.AsyncClient(base_url=providers_url()) as client:
        port = (await client.get(SMTP_PORT)).json()
    sender = "orders@example.com"
    return MailAccount(
        host="127.0.0.1", port=port, tls="none", username=sender, password=SecretStr(PASSWORD), sender=sender
    )


ACCOUNTS = Toolset(
    mail_toolset(mail_account),
    stripe_toolset(stripe_account),
    aws_toolset(aws_account),
    lifespan=configured_providers,
)
SIMULATED = Toolset(TOOLSET, ACCOUNTS)
