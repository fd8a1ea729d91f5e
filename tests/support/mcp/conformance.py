"""What the MCP project's conformance suite calls: ``python -m tests.support.mcp.conformance``."""

import base64
import json
from typing import ClassVar

import mcp_types
from fastmcp import Context, FastMCP
from fastmcp.exceptions import ToolError
from fastmcp.prompts import Message
from fastmcp.tools import Tool
from fastmcp.tools.base import ToolResult
from mcp_types import ToolAnnotations
from typing_extensions import override

PNG = "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAYAAAAfFcSJAAAADUlEQVR42mP8z8DwHwAFBQIAX8jx0gAAAABJRU5ErkJggg=="
WAV = "UklGRiQAAABXQVZFZm10IBAAAAABAAEAQB8AAEAfAAABAAgAZGF0YQAAAAA="
READS = ToolAnnotations(read_only_hint=True)
TEXT = mcp_types.TextContent(type="text", text="This is a simple text response for testing.")
IMAGE = mcp_types.ImageContent(type="image", data=PNG, mime_type="image/png")
AUDIO = mcp_types.AudioContent(type="audio", data=WAV, mime_type="audio/wav")
CONTENTS: dict[str, list[mcp_types.ContentBlock]] = {
    "test_simple_text": [TEXT],
    "test_image_content": [IMAGE],
    "test_audio_content": [AUDIO],
    "test_embedded_resource": [
        mcp_types.EmbeddedResource(
            type="resource",
            resource=mcp_types.TextResourceContents(
                uri="test://embedded-resource", mime_type="text/plain", text="This is an embedded resource content."
            ),
        )
    ],
    "test_multiple_content_types": [
        TEXT,
        IMAGE,
        mcp_types.EmbeddedResource(
            type="resource",
            resource=mcp_types.TextResourceContents(
                uri="test://mixed-content-resource", mime_type="application/json", text='{"test":"data","value":123}'
            ),
        ),
    ],
}
SCHEMA = {
    "$schema": "https://json-schema.org/draft/2020-12/schema",
    "type": "object",
    "$defs": {"address": {"type": "object", "properties": {"street": {"type": "string"}, "city": {"type": "string"}}}},
    "properties": {"name": {"type": "string"}, "address": {"$ref": "#/$defs/address"}},
    "additionalProperties": False,
}


class FixedTool(Tool):
    contents: ClassVar[dict[str, list[mcp_types.ContentBlock]]] = CONTENTS

    @override
    async def run(self, arguments: dict[str, object]) -> ToolResult:
        return ToolResult(content=self.contents.get(self.name, [TEXT]))


def main() -> None:
    server = FastMCP("conformance")
    for name in CONTENTS:
        server.add_tool(
            FixedTool(name=name, description=name, parameters={"type": "object", "properties": {}}, annotations=READS)
        )
    server.add_tool(
        FixedTool(
            name="json_schema_2020_12_tool", description="JSON Schema 2020-12", parameters=SCHEMA, annotations=READS
        )
    )

    @server.tool(annotations=READS)
    async def test_error_handling() -> str:
        """Return an error."""
        raise ToolError("This tool intentionally returns an error for testing")

    @server.tool(annotations=READS)
    async def test_tool_with_progress(context: Context) -> str:
        """Report progress."""
        for progress in (0, 50, 100):
            await context.report_progress(progress, 100)
        return "done"

    _add_resources(server)
    _add_prompts(server)
    server.run("stdio", show_banner=False, log_level="error")


def _add_resources(server: FastMCP) -> None:
    @server.resource("test://static-text", mime_type="text/plain")
    async def static_text() -> str:
        return "This is the content of the static text resource."

    @server.resource("test://static-binary", mime_type="image/png")
    async def static_binary() -> bytes:
        return base64.b64decode(PNG)

    @server.resource("test://template/{id}/data", mime_type="application/json")
    async def template(id: str) -> str:  # noqa: A002 - the suite's name
        return json.dumps({"id": id, "templateTest": True, "data": f"Data for ID: {id}"})


def _add_prompts(server: FastMCP) -> None:
    @server.prompt
    async def test_simple_prompt() -> str:
        """A simple prompt."""
        return "This is a simple prompt for testing."

    @server.prompt
    async def test_prompt_with_arguments(arg1: str, arg2: str) -> str:
        """A prompt with arguments."""
        return f"Prompt with arguments: arg1='{arg1}', arg2='{arg2}'"

    @server.prompt(name="test_prompt_with_embedded_resource")
    async def embedded(resourceUri: str) -> list[Message]:  # noqa: N803 - the suite's name
        """A prompt with a resource."""
        resource = mcp_types.TextResourceContents(
            uri=resourceUri, mime_type="text/plain", text="Embedded resource content for testing."
        )
        return [
            Message(mcp_types.EmbeddedResource(type="resource", resource=resource)),
            Message("Please process the embedded resource above."),
        ]

    @server.prompt(name="test_prompt_with_image")
    async def image() -> list[Message]:
        """A prompt with an image."""
        return [Message(IMAGE), Message("Please analyze the image above.")]

    @server.completion
    async def complete(_ref: object, argument: mcp_types.CompletionArgument, _context: object) -> list[str]:
        return [value for value in ("testValue1", "testValue2") if value.startswith(argument.value)]


if __name__ == "__main__":
    main()
