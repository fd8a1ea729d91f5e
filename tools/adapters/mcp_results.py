"""Recognizes an MCP tool, and records its results. ``saga/model/mcp_data.py`` says what data these have."""

from typing import cast, override

from langchain_core.tools import BaseTool
from pydantic import BaseModel

from countermand.saga.model.mcp_data import STRUCTURED, data_in
from countermand.tools.adapters.result_serialization import AnyResultSerializer, as_json
from countermand.tools.results import as_text


def is_mcp_tool(tool: BaseTool) -> bool:
    """Whether a tool has the form that MCP adapters give it: a plain JSON schema, and a pair as its result."""
    return isinstance(tool.args_schema, dict) and tool.response_format == "content_and_artifact"


class McpResultSerializer(AnyResultSerializer):
    """Records the pair, which a graph needs, and gives its data to the functions of the declaration."""

    @override
    def record(self, value: object) -> BaseModel:
        if isinstance(value, tuple | BaseModel):
            return super().record(cast("object", value))
        # A probe has found the data.
        return super().record(([{"type": "text", "text": as_text(value)}], {STRUCTURED: as_json(value)}))

    @override
    def for_declaration(self, returned: object) -> object:
        return data_in(returned)
