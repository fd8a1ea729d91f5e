"""The demo's tools, with a stub model that can be held in the middle of an answer."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from langchain_core.messages import BaseMessage, ToolMessage
from langchain_core.outputs import ChatGenerationChunk
from typing_extensions import override

from countermand import Countermand
from countermand.testing import register_model
from order_desk.stub.model import StubModel
from order_desk.toolset import DEMO


class HeldStub(StubModel):
    """Stalls once, and creates the file ``held``. Its name is the number of steps after which it stalls."""

    held: Path

    @override
    async def _astream(
        self, messages: list[BaseMessage], *args: Any, **kwargs: Any
    ) -> AsyncIterator[ChatGenerationChunk]:
        steps = sum(isinstance(message, ToolMessage) and message.name in DEMO for message in messages)
        async for chunk in super()._astream(messages, *args, **kwargs):
            yield chunk
            if steps == int(self.held.name) and not self.held.exists():
                self.held.touch()
                await asyncio.Event().wait()


register_model("held", lambda file: HeldStub(held=Path(file)))
sagas = Countermand(DEMO, name="crash")
