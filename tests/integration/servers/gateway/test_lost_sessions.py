"""A foreign server that has forgotten the gateway's session, as after a restart."""

from pathlib import Path

import httpx2
from fastmcp import Context, FastMCP
from temporalio.client import Client

from countermand.testing.waiting import until
from tests.support.mcp.gateways import call, open_gateway, serve_mcp


async def test_an_undo_is_repeated_in_a_new_session(temporal_local: Client, tmp_path: Path) -> None:
    shop, sessions_by_seat = FastMCP("shop"), dict[str, str]()

    def book(seat: str, context: Context) -> None:
        sessions_by_seat[seat] = context.session_id

    def cancel(seat: str) -> None:
        del sessions_by_seat[seat]

    async def is_undone() -> bool:
        return not sessions_by_seat

    shop.tool(book)
    shop.tool(cancel)
    rule = {"do": "book", "undo": {"tool": "cancel", "args": {"seat": "$.args.seat"}}}
    with serve_mcp(shop) as url:
        config: dict[str, object] = {"servers": {"shop": {"url": url, "tools": [rule]}}}
        async with open_gateway(temporal_local, tmp_path, config) as gateway, gateway.connect() as client:
            await call(client, "begin")
            await call(client, "book", seat="1a")
            async with httpx2.AsyncClient() as http:
                (await http.delete(url, headers={"Mcp-Session-Id": sessions_by_seat["1a"]})).raise_for_status()

            await call(client, "abort")

            await until(is_undone)
