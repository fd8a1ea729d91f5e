"""The simulated wires of real providers, as ``check_tool`` judges a tool by them."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import dataclass

from order_desk.testing import WorldUnderTest
from order_desk.world.wires import routes


@dataclass(frozen=True)
class WiresUnderTest:
    """The wires of a running world."""

    world: WorldUnderTest

    async def effects(self) -> list[tuple[str | None, str]]:
        """The ledger of all providers."""
        return await self.world.effects()

    async def snapshot(self) -> object:
        """What is in effect. Holds do not count: a capture uses one up, and a refund does not restore it."""
        return [effect for effect in await self.world.active_effects() if effect.kind != "hold"]

    @asynccontextmanager
    async def outage(self) -> AsyncGenerator[None]:
        """Make all operations of all wires return 503."""
        for operation in routes.operations():
            await self.world.fault(operation, "http_503")
        try:
            yield
        finally:
            await self.world.clear_faults()
