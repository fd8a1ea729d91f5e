"""Teams by name, or from a custom YAML file; read by the client, since workflows read no files."""

from collections.abc import Collection
from pathlib import Path

import yaml
from pydantic import JsonValue

from countermand._input_files import dotted, reading_file
from countermand.agents.team.definition import Team
from countermand.agents.team.packs import Pack
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.policy import Policy


class TeamInvalid(CountermandError):
    """The team is unknown, or its file is invalid; the message names the field and the reason."""


def load_team(chosen: str | None, tools: Pack) -> Team:
    """A team by its name, or from a file.

    Args:
        chosen: The name of a pack's team, or the path of a YAML file with the fields of ``Team``; None for the default.
        tools: The tools and teams that are loaded.

    Raises:
        TeamInvalid: The team is unknown or invalid, or uses a tool that is not loaded.

    Example::

        team = load_team("team.yaml", load_tools("library:PACK"))
    """
    team = tools.default_team() if chosen is None else tools.teams.get(chosen) or _read(Path(chosen), tools.teams)
    for agent in team.agents:
        if unknown := set(agent.tools) - set(tools):
            raise TeamInvalid(
                f"team {chosen}: {agent.name} has the unknown tool {min(unknown)!r}: use one of "
                f"{', '.join(sorted(tools))}"
            )
    return team


def _with_policy(content: JsonValue) -> JsonValue:
    """A file can have the fields of the team's policy at its top level."""
    if not isinstance(content, dict) or "policy" in content:
        return content
    policy = {name: value for name, value in content.items() if name in Policy.model_fields}
    return {name: value for name, value in content.items() if name not in policy} | {"policy": policy}


def _read(path: Path, known: Collection[str]) -> Team:
    if not path.is_file():
        raise TeamInvalid(f"unknown team {str(path)!r}: use {' or '.join([*known, 'a YAML file'])}")
    with reading_file(f"team {path}", TeamInvalid, lambda field: dotted(field).removeprefix("policy.")):
        return Team.model_validate(_with_policy(yaml.safe_load(path.read_text("utf-8"))))
