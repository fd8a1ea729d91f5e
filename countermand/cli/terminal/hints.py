"""Hints for a command that waits, most likely because no worker is running."""

import asyncio
from collections.abc import Coroutine
from typing import Any, TypeVar

from rich.console import Console

HINT_AFTER = 5.0
"""Seconds."""

ResultT = TypeVar("ResultT")


async def with_hint(console: Console, hint: str, work: Coroutine[Any, Any, ResultT]) -> ResultT:
    """Await the work; show the hint if it takes long."""
    working = asyncio.create_task(work)
    await asyncio.wait({working}, timeout=HINT_AFTER)
    if not working.done():
        console.print(hint, style="yellow", soft_wrap=True)
    return await working
