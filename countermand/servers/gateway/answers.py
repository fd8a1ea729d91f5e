"""The result of a call to a server behind the gateway."""

from pydantic import Field, JsonValue, ValidationError

from countermand.saga.model.types import JSON_OBJECT, Frozen, JsonObject


class Answer(Frozen):
    """What a server returned: MCP's ``CallToolResult`` as on the wire, and the digest of the state ``after`` it."""

    answer: JsonObject
    after: str | None = Field(default=None, exclude_if=lambda after: after is None)

    @property
    def is_error(self) -> bool:
        """Whether the tool reported an error."""
        return self.answer.get("isError") is True

    @property
    def text(self) -> str:
        """The result's text."""
        blocks = self.answer.get("content")
        texts = [block.get("text") for block in blocks if isinstance(block, dict)] if isinstance(blocks, list) else []
        return "\n".join(text for text in texts if isinstance(text, str))

    @property
    def is_one_text(self) -> bool:
        """Whether ``text`` is the whole content."""
        match self.answer.get("content"):
            case [] | [{"type": "text"}]:
                return True
            case _:
                return False

    @property
    def data(self) -> JsonValue:
        """The result's structured content; for a server that returns JSON as text, that JSON."""
        if "structuredContent" in self.answer:
            return self.answer["structuredContent"]
        try:
            return JSON_OBJECT.validate_json(self.text)
        except ValidationError:
            return {}
