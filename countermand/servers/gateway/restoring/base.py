"""Reads what one call changes, and puts it back. The gateway compares these states around each write."""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from pydantic import JsonValue

from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.types import JsonObject
from countermand.servers.gateway.answers import Answer
from countermand.servers.gateway.rules import ToolRule

Send = Callable[[str, JsonObject], Awaitable[Answer]]
"""Calls a tool of the same server."""


class Inexact(ToolRefused):
    """The call could run, but its undo would not restore exactly. The message continues "because"."""


@dataclass(frozen=True)
class Reader(ABC):
    """Reads the state that a call with the arguments ``args`` changes."""

    rule: ToolRule
    args: JsonObject
    send: Send

    @abstractmethod
    async def read(self) -> JsonObject:
        """The current state. Raises ``ToolRefused`` if the server reports an error."""

    @abstractmethod
    async def check(self, before: JsonObject) -> None:
        """Raise ``Inexact`` unless this state can be restored."""

    def expected(self, before: JsonObject) -> JsonObject | None:  # noqa: ARG002 - for subclasses
        """The state after the call, if the arguments determine it."""
        return None

    async def call(self, tool: str, /, **args: JsonValue) -> Answer:
        """Call a tool. Raises ``ToolRefused`` if it reports an error."""
        answer = await self.send(tool, args)
        if answer.is_error:
            raise ToolRefused(f"{tool} returned: {answer.text}")
        return answer


class Restorer(Reader, ABC):
    """A tool of a preset: it changes nothing but its state, and has ended when it answers."""

    @abstractmethod
    async def restore(self, before: JsonObject, current: JsonObject) -> None:
        """Put a state back. Raises ``ToolRefused`` if the server reports an error."""
