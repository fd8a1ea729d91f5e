"""The tools of a state folder's gateways, for processes that show or revoke their sagas but don't run them."""

from functools import lru_cache, partial
from pathlib import Path

from pydantic import BaseModel

from countermand.saga.model.tool import AnyTool
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import Effect
from countermand.servers.gateway.rules import ToolRule
from countermand.servers.gateway.steps import ForeignTool, steps_of

CATALOGUE = "catalogue.json"
"""The file in a gateway's folder with its last catalogue."""


def gateway_tools(state_folder: Path) -> Toolset:
    """Finds the tools by name, also those of gateways that start later."""
    return Toolset(recorded=partial(_find, state_folder))


def _find(state_folder: Path, name: str) -> AnyTool | None:
    catalogues = (_tools(path, path.stat().st_mtime_ns) for path in state_folder.glob(f"gateways/*/{CATALOGUE}"))
    # If gateways disagree about a name, no step may be skipped as a read. Its own worker knows how to undo it.
    order = [Effect.COMPENSABLE, Effect.IRREVERSIBLE, Effect.READ]
    return min(
        (tools[name] for tools in catalogues if name in tools), key=lambda tool: order.index(tool.effect), default=None
    )


class _Ruled(BaseModel):
    rule: ToolRule


class _Rules(BaseModel):
    """The part of a catalogue that can be read without importing MCP."""

    tools: list[_Ruled]


@lru_cache(maxsize=256)
def _tools(path: Path, _modified: int) -> dict[str, ForeignTool]:
    return steps_of(tool.rule for tool in _Rules.model_validate_json(path.read_bytes()).tools)
