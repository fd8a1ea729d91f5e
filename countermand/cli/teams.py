"""The option ``--team``."""

from typing import Annotated

from cyclopts import Parameter

from countermand.agents.team.definition import Team
from countermand.agents.team.files import TeamInvalid, load_team
from countermand.agents.team.loading import load_tools
from countermand.cli.console import USAGE, CommandError
from countermand.settings import Settings

TeamChoice = Annotated[str | None, Parameter(name="--team", help="A team of a pack, or a YAML file.")]


def resolve_team(chosen: str | None, settings: Settings) -> Team:
    """The team that ``--team`` names.

    Raises:
        CommandError: The team does not exist or is invalid.
    """
    try:
        return load_team(chosen, load_tools(settings.tools))
    except TeamInvalid as error:
        raise CommandError(f"--team: {error}", USAGE) from error
