"""The state of a session: what its workflow starts with and continues with, and what its clients send and read."""

import uuid
from enum import StrEnum
from typing import Annotated

from pydantic import Field

from countermand.agents.chat.attachments import Attachments
from countermand.agents.chat.served_graph import ServedGraph
from countermand.agents.messages import WithdrawnTurns
from countermand.cache.values import ContextRef, SessionFact
from countermand.saga.audit.entries import digest
from countermand.saga.model.masking import Masked
from countermand.saga.model.types import ID_PATTERN, FrozenModel, SagaOptions, Sender

MAX_TEXT = 16_000
"""The most characters that a user's message may have."""

MAX_INLINE = 500
"""The most characters of a message that go into its session's history. A longer text is stored elsewhere."""

TURNS_PER_RUN = 200
"""Continue as new long before the limits of a run (2,000 updates, 51,200 events)."""


class TurnState(StrEnum):
    """The state of a turn in its session; how it ended is in its saga."""

    QUEUED = "queued"
    RUNNING = "running"
    ENDED = "ended"


class MessageEditRequest(FrozenModel):
    """A request to cut a conversation back to before a message. The client first undoes the sagas from there on.

    Attributes:
        turn: The message that is replaced.
        newest: The last turn whose effects the user has seen listed; the edit is refused if another has followed.
        withdrawn: The first turn that is removed, and the effects that the client could not undo.
        context: The conversation before the replaced message; None if that was the first.
    """

    turn: int
    newest: int
    withdrawn: WithdrawnTurns
    context: ContextRef | None = None


class StoredTextRef(FrozenModel):
    """Where the whole text of a long message is, and its digest."""

    workflow_id: str
    digest: str


class SendMessageRequest(FrozenModel):
    """One user message. Resending it with the same ``turn_id`` starts no new turn, unless the first was rolled back."""

    turn_id: str = Field(default_factory=lambda: uuid.uuid4().hex, pattern=ID_PATTERN)
    # Masked first: masking may lengthen the text, whose length is checked again in the workflow.
    text: Annotated[Masked, Field(min_length=1, max_length=MAX_TEXT)]
    attachments: Attachments = ()
    confirmed: bool = False
    by: Sender = None
    tenant: str = Field(default="default", pattern=ID_PATTERN, description="That of the sender; set by ``ChatClient``.")
    edit: MessageEditRequest | None = Field(default=None, exclude_if=lambda edit: edit is None)
    stored: StoredTextRef | None = Field(default=None, exclude_if=lambda stored: stored is None)

    @property
    def content(self) -> str:
        """A digest of the message, to detect a reused ``turn_id``; short, because a session keeps thousands."""
        files = [file.sha256 for file in self.attachments]
        text = self.stored.digest if self.stored else self.text
        edited_turn = self.edit.turn if self.edit else None
        return digest([text, self.confirmed, edited_turn, *files])[-16:]


class AcceptedTurn(FrozenModel):
    """A turn that the session has accepted; its answer is the result of the workflow ``saga_id``."""

    turn: int
    saga_id: str
    turn_id: str
    state: TurnState
    # Whether the session had accepted this ``turn_id`` before, so that the message has started no new turn.
    is_repeat: bool = Field(default=False, exclude_if=lambda is_repeat: not is_repeat)


class SessionInput(FrozenModel):
    """A session's settings, and the state that it carries over when it continues as new."""

    graph: ServedGraph
    model: str = ""
    options: SagaOptions = SagaOptions()
    tenant: str = Field(default="default", pattern=ID_PATTERN)
    # The sender of the first message. No other user can continue the conversation.
    user: Sender = None
    turns_per_run: int = Field(default=TURNS_PER_RUN, ge=1)
    context: ContextRef | None = Field(default=None, description="The conversation so far; None before a turn.")
    # The ``SendMessageRequest.turn_id`` of each turn, including the ``queued`` ones.
    turn_ids: tuple[str, ...] = ()
    contents: tuple[str, ...] = Field(default=(), description="The ``SendMessageRequest.content`` of each turn.")
    rolled_back: tuple[int, ...] = Field(default=(), description="The turns whose ids may be tried again.")
    kept_turns: tuple[int, ...] = Field(default=(), description="The turns that were answered, and not withdrawn.")
    # The sagas whose rollback is under way, or needs an operator. A later turn must not repeat their calls.
    unresolved_sagas: tuple[str, ...] = ()
    open_since: int | None = Field(default=None, description="The first turn of the saga that waits for a message.")
    queued: tuple[SendMessageRequest, ...] = ()
    closed: bool = False
    facts: tuple[SessionFact, ...] = ()


class SessionStatus(FrozenModel):
    """The status of a session, with its newest turns. ``context`` names the conversation that they have left."""

    session: str
    tenant: str
    context: ContextRef | None
    turns: tuple[AcceptedTurn, ...]
