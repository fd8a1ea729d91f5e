"""One line of a batch."""

from pydantic import Field

from countermand.saga.model.masking import Masked
from countermand.saga.model.types import ID_PATTERN, Frozen


class Line(Frozen):
    """One line of a batch, checked. ``number`` counts the file's lines from 1; ``id`` identifies the request.

    The id of a line that gives none is made from its text, and from how many lines above it have the same text.
    """

    number: int = Field(ge=1)
    id: str = Field(pattern=ID_PATTERN)
    text: Masked
    model: str | None = None
    max_attempts: int | None = None

    @property
    def content(self) -> tuple[object, ...]:
        """Everything that the line requests; lines with the same id must have the same content."""
        return self.text, self.model, self.max_attempts


def saga_id(batch: str, line: Line, attempt: int) -> str:
    """The id of a line's saga. Every attempt has its own, because a saga id is never used twice."""
    return f"{batch}/{line.id}" if attempt == 1 else f"{batch}/{line.id}/{attempt}"
