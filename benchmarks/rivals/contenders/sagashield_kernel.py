# /// script
# requires-python = ">=3.14"
# dependencies = ["sagashield==0.2.0"]
# [tool.uv]
# exclude-newer = "2026-12-17T00:00:00Z" # pins what these depend on
# ///
# pyright: basic
# pyright: reportMissingImports=false
"""sagashield: a kernel that logs each tool call in SQLite, and compensates the committed ones when a call fails."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import providers
from sagashield import SagaKernel


class KernelDesk:
    """Runs a kernel for each order."""

    def __init__(self, database: Path) -> None:
        self._database = database

    async def place(self, order: str) -> None:
        """Execute the four tools."""
        await asyncio.to_thread(self._place, order)

    def _place(self, order: str) -> None:
        kernel = self._kernel()
        kernel.begin_planning()
        with suppress(RuntimeError):
            for step in providers.STEPS:
                kernel.begin_tool(step)
                kernel.execute_tool(step, {"order": order}, idempotency_key=f"{order}:{step}")
            kernel.complete()

    async def recover(self, _order: str) -> None:
        """Open a kernel, which looks for unfinished sessions."""
        await asyncio.to_thread(self._kernel)

    def _kernel(self) -> SagaKernel:
        kernel = SagaKernel(str(self._database))
        for step in providers.STEPS:
            kernel.register_tool(
                step,
                lambda _context, args, step=step: providers.call(step, args["order"]),
                lambda _context, args, _output, step=step: providers.undo(step, args["order"]),
            )
        return kernel


@asynccontextmanager
async def open_desk(folder: Path) -> AsyncGenerator[KernelDesk]:
    """Nothing to open: each kernel opens the database."""
    yield KernelDesk(folder / "sagashield.sqlite")
