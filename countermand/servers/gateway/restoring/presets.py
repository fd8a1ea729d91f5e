"""The presets, and the reader of a call's state."""

from collections.abc import Mapping
from typing import NamedTuple

from countermand.saga.model.types import JsonObject
from countermand.servers.gateway.restoring import filesystem, git, memory
from countermand.servers.gateway.restoring.base import Reader, Restorer, Send
from countermand.servers.gateway.restoring.templates import BeforeTemplate
from countermand.servers.gateway.rules import PresetName, ToolRule


class Preset(NamedTuple):
    """The name by which a server introduces itself, and its tools that can be undone."""

    server: str
    tools: Mapping[str, type[Restorer]]


PRESETS: Mapping[PresetName, Preset] = {
    "filesystem": Preset("secure-filesystem-server", filesystem.TOOLS),
    "memory": Preset("memory-server", memory.TOOLS),
    "git": Preset("mcp-git", git.TOOLS),
}


def reader_of(rule: ToolRule, args: JsonObject, send: Send) -> Reader:
    """What reads the state of a call; that of a rule without a preset or ``before`` is empty."""
    return (PRESETS[rule.preset].tools[rule.do] if rule.preset else BeforeTemplate)(rule, args, send)
