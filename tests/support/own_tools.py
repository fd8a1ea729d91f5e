"""Tools that pass on the error of another tool."""

from langchain_core.tools import BaseTool, StructuredTool


def in_own_tool(loaded: BaseTool) -> BaseTool:
    async def reserve(item: str) -> object:
        """Reserve an item."""
        assert isinstance(loaded, StructuredTool)
        assert loaded.coroutine is not None
        return await loaded.coroutine(item=item)

    return StructuredTool.from_function(coroutine=reserve)


def as_error_message(loaded: BaseTool) -> BaseTool:
    async def reserve(item: str) -> object:
        """Reserve an item."""
        return await loaded.ainvoke({"type": "tool_call", "name": "reserve", "args": {"item": item}, "id": "1"})

    return StructuredTool.from_function(coroutine=reserve)
