"""Models of the mail provider."""

from pydantic import EmailStr, Field

from order_desk.world.models.common import WireModel


class Send(WireModel):
    """Send a message. It can't be undone."""

    to: list[EmailStr] = Field(min_length=1, max_length=50)
    subject: str = Field(min_length=1, max_length=200, pattern=r"^[^\r\n]*$")
    body: str = Field(max_length=100_000)


class Message(Send):
    """A sent message."""

    id: str
    key: str
    created_at: float = Field(description="Seconds since the epoch.")


class Letter(WireModel):
    """An incoming message to the order desk."""

    sender: EmailStr
    subject: str = Field(default="", max_length=200)
    body: str = Field(max_length=100_000)


class Received(Letter):
    """A message in the order desk's inbox."""

    received_at: float = Field(description="Seconds since the epoch.")


class Inbox(WireModel):
    """The latest messages of one sender, newest first."""

    messages: list[Received]


class FromSender(WireModel):
    """Read the messages of one sender."""

    sender: EmailStr


class MailState(WireModel):
    """All of the provider's tables."""

    messages: list[Message]
    received: list[Received]
