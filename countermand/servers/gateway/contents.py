"""Resources, resource templates and prompts of the servers behind the gateway. They only read, so they pass through."""

from collections.abc import Mapping, Sequence

import mcp_types

from countermand.saga.model.types import JSON_OBJECT, Frozen, JsonObject
from countermand.servers.gateway.config import GatewayConfig

Content = mcp_types.Resource | mcp_types.ResourceTemplate | mcp_types.Prompt


class ServedContent(Frozen):
    """A resource, a template or a prompt.

    Attributes:
        server: The server that has it.
        prefix: What the gateway adds to its URI or name.
        own: Its URI, URI template or name at the server.
        shown: The same for clients.
        listed: The whole entry as clients see it.
    """

    server: str
    prefix: str
    own: str
    shown: str
    listed: JsonObject


class Contents(Frozen):
    """All that the gateway serves in addition to tools."""

    resources: tuple[ServedContent, ...] = ()
    templates: tuple[ServedContent, ...] = ()
    prompts: tuple[ServedContent, ...] = ()


def shown_uri(uri: str, prefix: str) -> str:
    """A URI as clients see it: ``scheme://path`` of a server with a prefix becomes ``scheme://prefix/path``."""
    return uri.replace("://", f"://{prefix}/", 1) if prefix else uri


def own_uri(uri: str, prefix: str) -> str:
    """The reverse of ``shown_uri``."""
    return uri.replace(f"://{prefix}/", "://", 1) if prefix else uri


def shown_block(block: mcp_types.ContentBlock, prefix: str) -> mcp_types.ContentBlock:
    """A part of a result, in which a link to a resource is one that the client can read."""
    if isinstance(block, mcp_types.ResourceLink):
        return block.model_copy(update={"uri": shown_uri(str(block.uri), prefix)})
    return block


def join_contents(config: GatewayConfig, listed: Mapping[str, Sequence[Content]]) -> tuple[Contents, list[str]]:
    """What the servers list, under names that are unique, and what is not served because its name is taken.

    Args:
        config: The gateway's configuration.
        listed: Resources, templates and prompts by server.
    """
    served: dict[tuple[str, str], ServedContent] = {}
    problems: list[str] = []
    for server, offered in ((name, content) for name in config.servers for content in listed.get(name, ())):
        prefix = config.servers[server].prefix
        match offered:
            case mcp_types.Resource():
                kind, own, shown = "uri", str(offered.uri), shown_uri(str(offered.uri), prefix)
            case mcp_types.ResourceTemplate():
                kind, own, shown = "uriTemplate", offered.uri_template, shown_uri(offered.uri_template, prefix)
            case mcp_types.Prompt():
                kind, own, shown = "name", offered.name, f"{prefix}{offered.name}"
        if (kind, shown) in served:
            other = served[kind, shown].server
            problems.append(f"{server}: {other} also has {shown!r}: set a prefix for the server {server}")
            continue
        entry = JSON_OBJECT.validate_python(offered.model_dump(mode="json", by_alias=True, exclude_none=True))
        served[kind, shown] = ServedContent(
            server=server, prefix=prefix, own=own, shown=shown, listed=entry | {kind: shown}
        )

    def of(wanted: str) -> tuple[ServedContent, ...]:
        return tuple(content for (kind, _), content in served.items() if kind == wanted)

    return Contents(resources=of("uri"), templates=of("uriTemplate"), prompts=of("name")), problems
