"""Resources, templates and prompts as the gateway's MCP server offers them; each request passes to their own server."""

import base64
from collections.abc import Awaitable, Callable, Sequence
from typing import Self

import mcp_types
from fastmcp.exceptions import PromptError, ResourceError
from fastmcp.prompts import Message, Prompt, PromptResult
from fastmcp.resources import Resource, ResourceTemplate
from fastmcp.resources.base import ResourceContent, ResourceResult
from fastmcp.server.completions import CompletionReference
from fastmcp.server.providers import Provider
from fastmcp.utilities.components import FastMCPComponent
from fastmcp.utilities.versions import VersionSpec
from pydantic import PrivateAttr
from typing_extensions import override

from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.types import JsonObject
from countermand.servers.gateway.contents import Contents, ServedContent, own_uri, shown_block
from countermand.servers.gateway.link import Request

Pass = Callable[[str, Request], Awaitable[JsonObject]]
"""Passes a request to a server by its name, and returns the result as on the wire. Raises ``ToolRefused``."""


class _Resource(Resource):
    _served: ServedContent = PrivateAttr()
    _pass_on: Pass = PrivateAttr()

    @classmethod
    def of(cls, served: ServedContent, pass_on: Pass) -> Self:
        resource = cls(uri=served.shown, name=served.shown)  # pyright: ignore[reportArgumentType] - pydantic parses it
        resource._served, resource._pass_on = served, pass_on
        return resource

    @override
    async def read(self) -> ResourceResult:
        request = mcp_types.ReadResourceRequest(params=mcp_types.ReadResourceRequestParams(uri=self._served.own))
        try:
            answer = await self._pass_on(self._served.server, request)
        except ToolRefused as error:
            raise ResourceError(str(error)) from error
        result = mcp_types.ReadResourceResult.model_validate(answer)
        return ResourceResult([_part(content) for content in result.contents], meta=result.meta)

    @override
    def to_mcp_resource(self, **_overrides: object) -> mcp_types.Resource:
        return mcp_types.Resource.model_validate(self._served.listed)


class _Template(ResourceTemplate):
    _served: ServedContent = PrivateAttr()
    _pass_on: Pass = PrivateAttr()

    @classmethod
    def of(cls, served: ServedContent, pass_on: Pass) -> Self:
        template = cls(uri_template=served.shown, name=served.shown, parameters={})
        template._served, template._pass_on = served, pass_on
        return template

    @override
    async def create_resource(self, uri: str, params: dict[str, object]) -> Resource:
        own = own_uri(uri, self._served.prefix)
        return _Resource.of(self._served.model_copy(update={"own": own, "shown": uri}), self._pass_on)

    @override
    def to_mcp_template(self, **_overrides: object) -> mcp_types.ResourceTemplate:
        return mcp_types.ResourceTemplate.model_validate(self._served.listed)


class _Prompt(Prompt):
    _served: ServedContent = PrivateAttr()
    _pass_on: Pass = PrivateAttr()

    @classmethod
    def of(cls, served: ServedContent, pass_on: Pass) -> Self:
        prompt = cls(name=served.shown)
        prompt._served, prompt._pass_on = served, pass_on
        return prompt

    @override
    async def render(self, arguments: dict[str, str] | None = None) -> PromptResult:
        params = mcp_types.GetPromptRequestParams(name=self._served.own, arguments=arguments)
        try:
            answer = await self._pass_on(self._served.server, mcp_types.GetPromptRequest(params=params))
        except ToolRefused as error:
            raise PromptError(str(error)) from error
        result = mcp_types.GetPromptResult.model_validate(answer)
        messages = [
            Message(shown_block(message.content, self._served.prefix), message.role) for message in result.messages
        ]
        return PromptResult(messages, description=result.description, meta=result.meta)

    @override
    def to_mcp_prompt(self, **_overrides: object) -> mcp_types.Prompt:
        return mcp_types.Prompt.model_validate(self._served.listed)


class OfferedContents(Provider):
    """Provides the resources, templates and prompts that the gateway serves now.

    Args:
        current: Returns them.
        pass_on: Passes a request to a server.
    """

    def __init__(self, current: Callable[[], Awaitable[Contents]], pass_on: Pass) -> None:
        super().__init__()
        self._current, self._pass_on = current, pass_on

    async def complete(
        self,
        ref: CompletionReference,
        argument: mcp_types.CompletionArgument,
        context: mcp_types.CompletionContext | None,
    ) -> mcp_types.Completion | None:
        """Complete an argument of a prompt or of a template."""
        contents = await self._current()
        by_name = isinstance(ref, mcp_types.PromptReference)
        offered, name = (contents.prompts, ref.name) if by_name else (contents.templates, ref.uri)
        served = next((content for content in offered if content.shown == name), None)
        if served is None:
            return None
        own = ref.model_copy(update={"name" if by_name else "uri": served.own})
        params = mcp_types.CompleteRequestParams(ref=own, argument=argument, context=context)
        answer = await self._pass_on(served.server, mcp_types.CompleteRequest(params=params))
        return mcp_types.CompleteResult.model_validate(answer).completion

    @override
    async def _list_resources(self) -> Sequence[Resource]:
        return [_Resource.of(served, self._pass_on) for served in (await self._current()).resources]

    @override
    async def _get_resource(self, uri: str, version: VersionSpec | None = None) -> Resource | None:
        # Not by the parsed URI, which may be written differently.
        matching = (served for served in (await self._current()).resources if served.shown == uri)
        return next((_Resource.of(served, self._pass_on) for served in matching), None)

    @override
    async def _list_resource_templates(self) -> Sequence[ResourceTemplate]:
        return [_Template.of(served, self._pass_on) for served in (await self._current()).templates]

    @override
    async def _list_prompts(self) -> Sequence[Prompt]:
        return [_Prompt.of(served, self._pass_on) for served in (await self._current()).prompts]

    @override
    async def get_tasks(self) -> Sequence[FastMCPComponent]:
        # As for the tools: FastMCP asks before it serves the first client.
        return ()


def _part(given: mcp_types.TextResourceContents | mcp_types.BlobResourceContents) -> ResourceContent:
    content = given.text if isinstance(given, mcp_types.TextResourceContents) else base64.b64decode(given.blob)
    return ResourceContent(content, given.mime_type, given.meta)
