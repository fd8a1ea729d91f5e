"""The lines of a batch, and the ids of their sagas."""

import hashlib
import json
import re
import unicodedata
from operator import not_

from pydantic import Field, JsonValue

from countermand.saga.model.errors import CountermandError
from countermand.saga.model.masking import masked
from countermand.saga.model.types import ID_PATTERN, FrozenModel, JsonObject, Principal

MAX_LINES = 100_000

DEFAULT_ID = re.compile(r"text-[0-9a-f]{16}(\.\d+)?")

_TURN = re.compile(r"[tsm]\d+")
"""The saga of such a line would have the id of a turn in a conversation that is named like the batch."""


class BatchInvalid(CountermandError):
    """The file is not a batch; the message says why, and how to fix it. ``number`` is the row that shows it."""

    def __init__(self, message: str, number: int | None = None) -> None:
        super().__init__(message)
        self.number = number


class InvalidBatchLine(FrozenModel):
    """A line that can't be run: its number, the invalid field, and the reason."""

    number: int
    field: str
    reason: str


class BatchLine(FrozenModel):
    """One line of a batch.

    Attributes:
        number: Its number in the file, from 1.
        id: Identifies the request. By default it is made from the request, and from how often that occurs above.
        text: The message to the agent.
        model: The model, in place of the batch's.
        max_attempts: The most attempts at each tool call.
        user: The user on whose behalf it runs, in place of the batch's.
        configurable: Values for the graph's ``config["configurable"]``.
        context: Values for the graph's runtime context.
        known_as: The ``request_digest`` of its row in another spelling or wording, by which batches recognize it.
        label: The id that the file gives, if that can't be a part of a saga's id.
        cells: Its row, for the batch's result.
        problem: Why it can't run, if it can't.
    """

    number: int = Field(ge=1)
    id: str = Field(pattern=ID_PATTERN)
    text: str
    model: str | None = None
    max_attempts: int | None = None
    user: str | None = Field(default=None, pattern=ID_PATTERN, exclude_if=not_)
    configurable: JsonObject = Field(default_factory=dict, exclude_if=not_)
    context: JsonObject = Field(default_factory=dict, exclude_if=not_)
    known_as: str = Field(default="", exclude_if=not_)
    label: str = Field(default="", exclude_if=not_)
    cells: tuple[str, ...] = Field(default=(), exclude_if=not_)
    problem: InvalidBatchLine | None = Field(default=None, exclude_if=not_)

    @property
    def shown_id(self) -> str:
        """The id by which the user knows it."""
        return self.label or self.id

    def principal_in(self, batch: Principal) -> Principal:
        """For whom the line acts, in a batch that this principal has started."""
        return batch.model_copy(update={"user": self.user or batch.user})

    @property
    def request(self) -> tuple[object, ...]:
        """What the line asks for, and for whom. If that changes, it is another request."""
        return self.text, self.user, *sorted(self.configurable.items()), None, *sorted(self.context.items())

    @property
    def has_default_id(self) -> bool:
        """Whether its id was made from its request, and so changes with it."""
        return DEFAULT_ID.fullmatch(self.id) is not None

    @property
    def request_digest(self) -> str:
        """The digest of the ``id`` and the ``request``, which the record of the line's saga keeps."""
        return hashlib.sha256(json.dumps([self.id, self.request]).encode()).hexdigest()

    @property
    def content(self) -> tuple[object, ...]:
        """The request, and how it is run."""
        return self.request, self.model, self.max_attempts


def field_name(cell: JsonValue) -> str:
    """Normalize a name, so that a header and a prompt match whatever their case and spacing."""
    # Joining two files leaves a byte order mark before the second header.
    return " ".join(unicodedata.normalize("NFC", str(cell)).lstrip("\ufeff").split()).lower()


def default_id(text: str, occurrence: int) -> str:
    """Make an id for a line that gives none. It stays the same if lines with other texts are added or removed.

    Two such lines with the same text are two requests. ``occurrence`` counts them from 1, and makes their ids differ.
    """
    text_id = f"text-{_digest(text)}"
    return text_id if occurrence == 1 else f"{text_id}.{occurrence}"


def line_id_of(given: str) -> str:
    """The id of the line for which a file gives any text, such as ``INV/2027/2``."""
    if re.fullmatch(ID_PATTERN, given) and not _TURN.fullmatch(given):
        return given
    # The id must stay the same if the application later declares a format as no secret.
    readable = re.findall(r"[A-Za-z0-9]+", masked(given, exempting=False)[:40])
    return "-".join(["id", *readable, _digest(given)])


def account_of(user: str) -> str:
    """The account of a user whom a file names. The audit log keeps it for good, so an email address gets a digest."""
    return user if re.fullmatch(ID_PATTERN, user) else f"user-{_digest(user.lower())}"


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def saga_id(batch: str, line_id: str, attempt: int) -> str:
    """The id of a line's saga. Every attempt has its own, because a saga id is never used twice."""
    return f"{batch}/{line_id}" if attempt == 1 else f"{batch}/{line_id}/{attempt}"


def parse_saga_id(saga: str) -> tuple[str, int] | None:
    """The line's id and the attempt in an id that ``saga_id`` has made; None for any other id."""
    match saga.split("/"):
        case [_, line_id]:
            return line_id, 1
        case [_, line_id, attempt] if attempt.isdecimal():
            return line_id, int(attempt)
        case _:
            return None
