"""The lines of a batch, and the ids of their sagas."""

import hashlib
import json
import re
from operator import not_

from pydantic import Field

from countermand.saga.model.types import ID_PATTERN, FrozenModel, JsonObject, Principal

_DEFAULT_ID = re.compile(r"text-[0-9a-f]{16}(\.\d+)?")


class BatchLine(FrozenModel):
    """One valid line of a batch.

    Attributes:
        number: Its number in the file, from 1.
        id: Identifies the request. By default it is made from the request, and from how often that occurs above.
        text: The message to the agent.
        model: The model, in place of the batch's.
        max_attempts: The most attempts at each tool call.
        user: The user on whose behalf it runs, in place of the batch's.
        configurable: Values for the graph's ``config["configurable"]``.
        context: Values for the graph's runtime context.
        known_as: The ``request_digest`` that the same row of its file has in an earlier batch, with another wording.
    """

    number: int = Field(ge=1)
    id: str = Field(pattern=ID_PATTERN)
    text: str
    model: str | None = None
    max_attempts: int | None = None
    user: str | None = Field(default=None, pattern=ID_PATTERN, exclude_if=not_)
    configurable: JsonObject = Field(default={}, exclude_if=not_)
    context: JsonObject = Field(default={}, exclude_if=not_)
    known_as: str = Field(default="", exclude_if=not_)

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
        return _DEFAULT_ID.fullmatch(self.id) is not None

    @property
    def request_digest(self) -> str:
        """The digest of the ``id`` and the ``request``, which the record of the line's saga keeps."""
        return hashlib.sha256(json.dumps([self.id, self.request]).encode()).hexdigest()

    @property
    def content(self) -> tuple[object, ...]:
        """The request, and how it is run. Lines with the same id must have the same content."""
        return self.request, self.model, self.max_attempts


def default_id(text: str, occurrence: int) -> str:
    """Make an id for a line that gives none. It stays the same if lines with other texts are added or removed.

    Two such lines with the same text are two requests. ``occurrence`` counts them from 1, and makes their ids differ.
    """
    text_id = f"text-{hashlib.sha256(text.encode()).hexdigest()[:16]}"
    return text_id if occurrence == 1 else f"{text_id}.{occurrence}"


def saga_id(batch: str, line: BatchLine, attempt: int) -> str:
    """The id of a line's saga. Every attempt has its own, because a saga id is never used twice."""
    return f"{batch}/{line.id}" if attempt == 1 else f"{batch}/{line.id}/{attempt}"


def parse_saga_id(saga: str) -> tuple[str, int] | None:
    """The line's id and the attempt in an id that ``saga_id`` has made; None for any other id."""
    match saga.split("/"):
        case [_, line_id]:
            return line_id, 1
        case [_, line_id, attempt] if attempt.isdecimal():
            return line_id, int(attempt)
        case _:
            return None
