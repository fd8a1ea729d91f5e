"""The tool of the mail pack."""

from datetime import timedelta

from pydantic import EmailStr, Field

from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import Frozen, StepContext
from countermand.tools.decorator import irreversible
from countermand.tools.options import Execution
from countermand.tools.providers.mail import smtp
from countermand.tools.providers.mail.smtp import SentMail

SEND_TIMEOUT = timedelta(seconds=15)


class SendMail(Frozen):
    """Send an e-mail."""

    to: EmailStr = Field(description="The recipient.")
    subject: str = Field(max_length=200, pattern=r"^[^\r\n]+$", description="The subject.")
    body: str = Field(max_length=50_000, description="The message, as plain text.")


@irreversible(
    cost="free",
    execution=Execution(timeout=SEND_TIMEOUT, max_attempts=1, provider="smtp"),
)
async def send_mail(call: StepContext, args: SendMail) -> SentMail:
    """Send an e-mail. It can't be undone."""
    return await smtp.send(call, to=args.to, subject=args.subject, body=args.body)


TOOLS = Toolset(send_mail)
