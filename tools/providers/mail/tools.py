"""The mail toolset's tool, and the function by which it sends a message over SMTP, at most once.

Until the message is handed over, a failure means that nothing was sent. After that, only the server's response says
whether the message was accepted. If the response is lost, the outcome is unknown, and SMTP has no way to ask. Such a
message is never sent again. Source: RFC 5321, section 4.2.5 and 4.5.3.2.6.
"""

from collections.abc import Awaitable, Callable
from datetime import timedelta
from email.message import EmailMessage
from email.utils import formatdate
from hashlib import sha256
from typing import Literal, override

from aiosmtplib import SMTP, SMTPAuthenticationError, SMTPDataError, SMTPException, SMTPResponse
from email_validator import EmailNotValidError, validate_email
from langchain_core.tools import tool
from pydantic import EmailStr, Field, SecretStr
from pydantic_settings import BaseSettings, SettingsConfigDict

from countermand.saga.model.errors import ToolRefused, ToolUnavailable
from countermand.saga.model.toolset import Toolset, application_accounts, toolset_for_account
from countermand.saga.model.types import FrozenModel, StepContext
from countermand.tools.decorators import irreversible
from countermand.tools.results import has_returned

STEP_HEADER = "X-Countermand-Step"
"""The header with the key of the step that sent a message."""

_ACCEPTED_WITHIN = timedelta(minutes=10)
"""How long the standard lets a server take to accept a message. To give up earlier would leave it in doubt."""

_RESPONSE_TIMEOUT = timedelta(seconds=30)
"""The timeout of every other response, after which the message is certainly not sent."""

SEND_TIMEOUT = _ACCEPTED_WITHIN + timedelta(minutes=5)

_LOWEST_ERROR_CODE = 400


class MailAccount(BaseSettings):
    """The server and the sender: ``SMTP_HOST``, ``SMTP_PASSWORD`` and so on, in the worker's environment only.

    Attributes:
        host: The server's name.
        port: The server's port.
        tls: STARTTLS, TLS from the start, or none.
        username: The user, if the server requires one.
        password: The user's password.
        sender: The address that messages are from.
    """

    model_config = SettingsConfigDict(env_prefix="SMTP_", env_file=".env", extra="ignore", frozen=True)

    host: str = ""
    port: int = 587
    tls: Literal["start", "implicit", "none"] = "start"
    username: str | None = None
    password: SecretStr | None = None
    sender: EmailStr | None = None


class SentMail(FrozenModel):
    """A message that the server accepted.

    Attributes:
        message_id: Its ``Message-ID`` header.
        to: The recipient.
    """

    message_id: str
    to: EmailStr


async def _from_environment() -> MailAccount:
    return MailAccount()


def account_toolset(account: Callable[[], Awaitable[MailAccount]]) -> Toolset:
    """Return a toolset that makes the mail tool of its application call ``account`` for each message."""
    return toolset_for_account(MailAccount, account)


async def send(call: StepContext, *, to: str, subject: str, body: str) -> SentMail:
    """Send a plain-text message.

    Raises:
        ToolRefused: The message was certainly not sent.
        ToolUnavailable: The message may have been sent.
    """
    if call.attempt > 1:
        raise ToolUnavailable("an earlier attempt may have sent this message, so it is not sent again")

    get_account = application_accounts.get({}).get(MailAccount, _from_environment)
    account = await get_account()
    if not account.host or account.sender is None:
        raise ToolRefused("no mail server: set SMTP_HOST and SMTP_SENDER in the worker's environment")
    sender = _as_ascii(account.sender)
    recipient = _as_ascii(to)
    message = _compose(call, sender=sender, to=recipient, subject=subject, body=body)

    server = _Connection(
        hostname=account.host,
        port=account.port,
        username=account.username,
        password=account.password.get_secret_value() if account.password else None,
        use_tls=account.tls == "implicit",
        start_tls=account.tls == "start",
        timeout=_RESPONSE_TIMEOUT.total_seconds(),
    )
    try:
        async with server:
            await server.send_message(message, sender=sender, recipients=[recipient])
    except SMTPAuthenticationError:
        # The error is not quoted, because some servers repeat the credentials in it.
        raise ToolRefused("not sent: the server rejected SMTP_USERNAME or SMTP_PASSWORD") from None
    except (SMTPException, OSError, ValueError) as error:
        if server.may_have_sent:
            raise ToolUnavailable(f"it may have been sent: {error}") from None
        raise ToolRefused(f"not sent: {error}") from None
    return SentMail(message_id=message["Message-ID"], to=to)


def _as_ascii(address: str) -> str:
    """Encode an address's domain for SMTP, by IDNA 2008. Python's own codec would turn straße.de into strasse.de."""
    try:
        parsed = validate_email(address, check_deliverability=False)
    except EmailNotValidError as error:
        raise ToolRefused(f"not sent: {error}") from None
    return f"{parsed.local_part}@{parsed.ascii_domain}"


def _compose(call: StepContext, *, sender: str, to: str, subject: str, body: str) -> EmailMessage:
    """Build a message. Its id is a digest of the step's key, and a header has the key itself."""
    digest = sha256(call.step_key.encode()).hexdigest()[:32]
    domain = sender.partition("@")[2]

    message = EmailMessage()
    message["From"] = sender
    message["To"] = to
    message["Subject"] = subject
    message["Date"] = formatdate(localtime=False)
    message["Message-ID"] = f"<{digest}@{domain}>"
    message[STEP_HEADER] = call.step_key
    message.set_content(body)
    return message


class _Connection(SMTP):
    """Knows whether a failure can have left the message with the server."""

    may_have_sent = False

    @override
    async def data(self, message: str | bytes, /, *, timeout: object = None) -> SMTPResponse:
        """Transmit the message. Only the server's explicit rejection proves that it was not sent."""
        self.may_have_sent = True
        try:
            return await super().data(message, timeout=_ACCEPTED_WITHIN.total_seconds())
        except SMTPDataError as error:
            self.may_have_sent = error.code < _LOWEST_ERROR_CODE
            raise


class SendMail(FrozenModel):
    """Send an e-mail."""

    to: EmailStr = Field(description="The recipient.")
    subject: str = Field(max_length=200, pattern=r"^[^\r\n]+$", description="The subject.")
    body: str = Field(max_length=50_000, description="The message, as plain text.")


@irreversible(
    success=has_returned,
    price="free",
    timeout=SEND_TIMEOUT,
    max_attempts=1,
    provider="smtp",
).on_worker
@tool(args_schema=SendMail)
async def send_mail(call: StepContext, to: EmailStr, subject: str, body: str) -> SentMail:
    """Send an e-mail. It can't be undone."""
    return await send(call, to=to, subject=subject, body=body)


TOOLS = Toolset(send_mail)
