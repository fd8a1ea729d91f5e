"""The servers say which file of a history is missing, although the SDK wraps that error."""

import pytest
from fastmcp import Client, FastMCP
from fastmcp.exceptions import ToolError
from temporalio.exceptions import TemporalError

from countermand.payloads.folder import PayloadMissing
from countermand.servers.access.failures import describe
from countermand.servers.access.mcp import ReadableErrors


def read_history() -> None:
    raise TemporalError("retrieval failed") from PayloadMissing("a file was changed")


def test_on_the_page() -> None:
    with pytest.raises(TemporalError) as wrapped:
        read_history()

    assert describe(wrapped.value) == (503, "a file was changed")


async def test_over_mcp() -> None:
    server = FastMCP(tools=[read_history], middleware=[ReadableErrors()], mask_error_details=True)
    async with Client(server) as client:
        with pytest.raises(ToolError, match=r"^a file was changed$"):
            await client.call_tool("read_history")
