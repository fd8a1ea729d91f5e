"""Mail provider: sent messages, which can't be undone, and received messages."""

from sqlalchemy import JSON, select
from sqlalchemy.orm import Mapped, Session, mapped_column

from order_desk.world.database import Base, ResourceRow
from order_desk.world.idempotency import probe
from order_desk.world.ledger import ActiveEffect
from order_desk.world.models.common import ProbeRequest
from order_desk.world.models.mail import FromSender, Inbox, Letter, MailState, Message, Received, Send
from order_desk.world.operations import Call, Provider, all_rows, effect, get_and_list, read, resource_id


class MessageRow(ResourceRow, kw_only=True):
    """A sent message."""

    __tablename__ = "messages"

    to: Mapped[list[str]] = mapped_column(JSON)
    subject: Mapped[str]
    body: Mapped[str]


class ReceivedRow(Base, kw_only=True):
    """A received message."""

    __tablename__ = "received_messages"

    seq: Mapped[int] = mapped_column(primary_key=True, autoincrement=True, init=False)
    sender: Mapped[str] = mapped_column(index=True)
    subject: Mapped[str]
    body: Mapped[str]
    received_at: Mapped[float]


INBOX_LIMIT = 20
"""Maximum number of messages returned per sender."""


def receive(session: Session, letter: Letter, *, received_at: float) -> None:
    """Add a message to the inbox."""
    session.add(ReceivedRow(**letter.model_dump(), received_at=received_at))


def list_received(call: Call, body: FromSender) -> Inbox:
    """The latest messages of one sender, newest first."""
    newest = select(ReceivedRow).where(ReceivedRow.sender == body.sender).order_by(ReceivedRow.seq.desc())
    messages = call.session.scalars(newest.limit(INBOX_LIMIT))
    return Inbox(messages=[Received.model_validate(row) for row in messages])


def send(call: Call, body: Send) -> Message:
    """Send a message."""
    row = MessageRow(id=resource_id("msg", call), key=call.key, created_at=call.now, **body.model_dump())
    call.session.add(row)
    call.record("do", "message", row.id)
    return Message.model_validate(row)


def tables(session: Session) -> MailState:
    """All of the provider's tables."""
    received = session.scalars(select(ReceivedRow).order_by(ReceivedRow.seq))
    return MailState(
        messages=[Message.model_validate(row) for row in all_rows(session, MessageRow)],
        received=[Received.model_validate(row) for row in received],
    )


def active_effects(session: Session) -> list[ActiveEffect]:
    """All sent messages."""
    return [
        ActiveEffect(provider="mail", kind="message", id=row.id, key=row.key) for row in all_rows(session, MessageRow)
    ]


PROVIDER = Provider(
    name="mail",
    operations=(
        effect("mail.send", Send, send),
        *get_and_list("mail", "message", MessageRow, Message),
        read("mail.list_received", FromSender, list_received),
        read("mail.probe", ProbeRequest, probe),
    ),
    active_effects=active_effects,
)
