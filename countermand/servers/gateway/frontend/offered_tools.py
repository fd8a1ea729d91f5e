"""The foreign tools as the gateway's MCP server offers them: exactly as their own servers list them."""

from collections.abc import Awaitable, Callable, Sequence
from functools import lru_cache

import mcp_types
import structlog
from fastmcp.server.providers import Provider
from fastmcp.tools import Tool
from fastmcp.tools.base import ToolResult
from fastmcp.utilities.components import FastMCPComponent
from jsonschema_rs import Validator
from pydantic import PrivateAttr, ValidationError
from typing_extensions import override

from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.types import JSON_OBJECT, JsonObject
from countermand.servers.gateway.link import ServedTool
from countermand.tools.adapters import json_schema as schemas

Run = Callable[["OfferedTool", JsonObject], Awaitable[ToolResult]]

log = structlog.get_logger()


class OfferedTool(Tool):
    """A tool of a server behind the gateway."""

    _served: ServedTool = PrivateAttr()
    _run_call: Run = PrivateAttr()

    @classmethod
    def of(cls, served: ServedTool, run: Run) -> "OfferedTool":
        """The tool; its calls go to ``run``."""
        listed = _listing(served)
        tool = cls(name=served.name, parameters=listed.input_schema, output_schema=listed.output_schema)
        tool._served, tool._run_call = served, run
        return tool

    @property
    def served(self) -> ServedTool:
        """The tool and its rule."""
        return self._served

    def problem(self, arguments: JsonObject) -> str:
        """Why the arguments are invalid; empty if they are valid, or if the schema itself is invalid."""
        validator = _validator(JSON_OBJECT.dump_json(JSON_OBJECT.validate_python(self.parameters)))
        if validator is None:
            return ""
        try:
            schemas.check_args(validator, arguments)
        except ValidationError as error:
            problems = [(".".join(map(str, problem["loc"])), problem["msg"]) for problem in error.errors()]
            return "; ".join(f"{where}: {reason}" if where else reason for where, reason in problems)
        return ""

    @override
    async def run(self, arguments: JsonObject) -> ToolResult:
        return await self._run_call(self, arguments)

    @override
    def to_mcp_tool(self, **_overrides: object) -> mcp_types.Tool:
        return _listing(self._served)


class OfferedTools(Provider):
    """Provides the tools that the gateway serves now."""

    def __init__(self, tools: Callable[[], Awaitable[Sequence[Tool]]]) -> None:
        super().__init__()
        self._current = tools

    @override
    async def _list_tools(self) -> Sequence[Tool]:
        return await self._current()

    @override
    async def get_tasks(self) -> Sequence[FastMCPComponent]:
        # FastMCP asks before it serves the first client; these tools never run as its background tasks.
        return ()


def _listing(served: ServedTool) -> mcp_types.Tool:
    # A queued call has no result yet, so none is promised.
    return served.listed.model_copy(update={"output_schema": None}) if served.rule.outbox else served.listed


@lru_cache(maxsize=1000)
def _validator(schema: bytes) -> Validator | None:
    try:
        return schemas.compile_validator(JSON_OBJECT.validate_json(schema), "arguments")
    except ToolDeclarationError as error:
        log.warning("arguments are not checked", problem=str(error))
        return None
