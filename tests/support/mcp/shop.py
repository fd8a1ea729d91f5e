"""An existing shop behind an MCP server on loopback, with a ledger that tests read."""

import asyncio
import threading
from collections.abc import AsyncGenerator, Generator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from importlib import import_module
from typing import Any

import uvicorn
from fastmcp import Client, FastMCP
from fastmcp.exceptions import ToolError
from langchain_core._api import suppress_langchain_beta_warning
from langchain_core.tools import BaseTool
from pydantic import BaseModel

from countermand import Call, UndoResult
from countermand.cli.options.http_server import listen, url_of
from countermand.tools import call_tool
from countermand.tools.options import Callback
from tests.support.contract import Happened


class Payment(BaseModel):
    payment_id: str


class Undone(BaseModel):
    effective: bool


@dataclass
class Shop:
    """The shop's state and injected faults.

    Attributes:
        url: The URL of its MCP server.
        paid: Amounts by payment id, which is derived from the key.
        ledger: All effects.
        refunded_keys: Keys that were undone.
        lost_responses: How many of the next charges succeed but return an error.
        down: Whether it is unavailable.
    """

    url: str = ""
    paid: dict[str, int] = field(default_factory=dict)
    ledger: list[Happened] = field(default_factory=list)
    refunded_keys: set[str] = field(default_factory=set)
    lost_responses: int = 0
    down: bool = False

    async def effects(self) -> list[Happened]:
        return self.ledger

    async def snapshot(self) -> object:
        return dict(self.paid)

    @asynccontextmanager
    async def outage(self) -> AsyncGenerator[None]:
        self.down = True
        yield
        self.down = False

    def charge(self, amount: int, key: str) -> Payment:
        if self.down:
            raise ToolError("the shop is closed")
        if key in self.refunded_keys:
            raise ToolError("that charge was refunded")
        if amount > 1000:
            raise ToolError("too much for this card")
        made = Payment(payment_id=f"pay-{key}")
        if made.payment_id not in self.paid:
            self.paid[made.payment_id] = amount
            self.ledger.append(Happened(key, "do"))
        if self.lost_responses:
            self.lost_responses -= 1
            raise ToolError("connection lost")
        return made

    def refund(self, payment_id: str, key: str | None) -> Undone:
        if self.down:
            raise ToolError("the shop is closed")
        if self.paid.pop(payment_id, None) is None:
            return Undone(effective=False)
        self.ledger.append(Happened(key, "undo"))
        return Undone(effective=True)


def server_of(shop: Shop) -> FastMCP:
    """The shop's MCP server. Not all of its charge and refund tools are compatible."""
    mcp = FastMCP("shop")

    @mcp.tool
    async def charge(amount: int, idempotency_key: str) -> Payment:
        """Charge the customer; the amount is in cents."""
        return shop.charge(amount, idempotency_key)

    @mcp.tool
    async def charge_once(amount: int) -> Payment:
        """Charge the customer; the shop numbers the charge itself."""
        return shop.charge(amount, f"own-{len(shop.ledger)}")

    @mcp.tool
    async def charge_in_words(amount: int, idempotency_key: str) -> str:
        """Charge the customer; returns plain text."""
        return f"paid: {shop.charge(amount, idempotency_key).payment_id}"

    @mcp.tool
    async def refund_charge(original_key: str, idempotency_key: str) -> Undone:
        """Refund the charge of a key, and reject later charges with that key."""
        undone = shop.refund(f"pay-{original_key}", idempotency_key)
        shop.refunded_keys.add(original_key)
        return undone

    @mcp.tool
    async def refund_payment(payment_id: str) -> Undone:
        """Refund a payment."""
        return shop.refund(payment_id, None)

    return mcp


async def load_tools(server: str | FastMCP | Client[Any]) -> dict[str, BaseTool]:
    """A server's tools by name, as ``langchain.mcp`` loads them."""
    with suppress_langchain_beta_warning():
        from langchain.mcp import MCPAdapter  # noqa: PLC0415 - the import warns

    async with MCPAdapter(server) as adapter:
        return {tool.name: tool for tool in await adapter.list_tools()}


def is_paid(call: Call) -> bool:
    """The ``success`` of the shop's charges."""
    return "payment_id" in call.result


def refund_by_key(refund: BaseTool) -> Callback:
    """An undo that calls a tool with the arguments of ``refund_charge``."""

    async def refund_charge(call: Call) -> object:
        answer = await call_tool(refund, original_key=call.key, idempotency_key=call.undo_key)
        return UndoResult(effective=answer["effective"])

    return refund_charge


@contextmanager
def open_shop() -> Generator[Shop]:
    """Serve the shop in a thread, so that a test can block while another process calls it."""
    shop = Shop()
    # The server and its first client would import the same modules in two threads, which can deadlock.
    import_module("fastmcp.client")
    with listen() as listener:
        app = server_of(shop).http_app()
        server = uvicorn.Server(uvicorn.Config(app, log_level="error", ws="none", lifespan="on"))
        thread = threading.Thread(target=lambda: asyncio.run(server.serve([listener])))
        thread.start()
        shop.url = f"{url_of(listener)}/mcp"
        try:
            yield shop
        finally:
            server.should_exit = True
            thread.join()
