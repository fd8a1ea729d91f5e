"""The demo, with a stub model that can be held in the middle of an answer."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any, override

from langchain_core.messages import BaseMessage, ToolMessage
from langchain_core.outputs import ChatGenerationChunk

from order_desk.stub.model import StubModel
from order_desk.toolset import DEMO, ORDER_DESK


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


def _stub(file: str) -> StubModel:
    return HeldStub(held=Path(file)) if file else StubModel()


HOLDING = replace(ORDER_DESK, stub=_stub)
"""Its model ``stub:PATH`` stalls."""
