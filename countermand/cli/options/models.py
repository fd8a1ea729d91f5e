"""The options ``--team`` and ``--model``, checked before a command starts anything."""

from collections.abc import Sequence
from typing import Annotated

from cyclopts import Parameter

from countermand.agents.models.failures import ModelUnavailable
from countermand.agents.models.files import grant_model
from countermand.agents.models.names import check_model_name, check_provider, with_absolute_paths
from countermand.agents.swarm.line import Line
from countermand.agents.team.definition import Team
from countermand.agents.team.files import TeamInvalid, load_team
from countermand.agents.team.loading import load_tools
from countermand.cli.terminal.console import USAGE, CommandError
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


def choose_team(chosen: str | None, settings: Settings) -> Team:
    """The team that answers if there is no graph: that of ``--team``, or else of a pack; checked by ``check_team``."""
    if chosen is None and not load_tools(settings.tools).teams:
        raise CommandError("there is no agent: name your graph with --graph app:agent, or a team with --team", USAGE)
    return check_team(resolve_team(chosen, settings), settings)


def choose_model(given: str | None, settings: Settings) -> str:
    """The model of ``--model``, or else of the settings; checked by ``check_model``."""
    if given is not None:
        return check_model(given, settings)
    if "model" not in settings.model_fields_set and settings.model not in load_tools(settings.tools).models:
        raise CommandError(
            f"no model is set, and the loaded packs do not have the default one, {settings.model!r}: use --model or "
            "COUNTERMAND_MODEL, for example with openai:gpt-5 or script:PATH",
            USAGE,
        )
    return check_model(settings.model, settings, source="COUNTERMAND_MODEL")


def check_model(name: str, settings: Settings, *, source: str = "--model") -> str:
    """Check that a model can be used; returns its name with absolute paths, as workers need it.

    Args:
        name: The name, with paths relative to the working directory.
        settings: Only an embedded worker shares this process's environment, so only for one is the API key checked.
        source: Where the name is from, for the error.

    Raises:
        CommandError: The model is unknown or unavailable.
    """
    models = load_tools(settings.tools).models
    try:
        check_model_name(name, models)
        if settings.embedded:
            check_provider(name, models)
    except ModelUnavailable as error:
        raise CommandError(f"{source}: {error}", USAGE) from error
    absolute = with_absolute_paths(name)
    grant_model(absolute, settings.state_folder)
    return absolute


def check_team(team: Team, settings: Settings) -> Team:
    """``check_model`` for all models of a team; returns the team with the resulting names.

    Raises:
        CommandError: A model is unknown or unavailable.
    """
    agents = [
        agent.model_copy(
            update={
                "model": agent.model_name
                and check_model(agent.model_name, settings, source=f"--team: agent {agent.name}")
            }
        )
        for agent in team.agents
    ]
    return team.model_copy(update={"agents": tuple(agents)})


def check_lines(lines: Sequence[Line], settings: Settings) -> tuple[Line, ...]:
    """``check_model`` for all models of a batch's lines; returns the lines with the resulting names.

    Raises:
        CommandError: A model is unknown or unavailable.
    """
    checked: dict[str | None, str] = {}
    for line in lines:
        if line.model and line.model not in checked:
            checked[line.model] = check_model(line.model, settings, source=f"line {line.number}")
    return tuple(line.model_copy(update={"model": checked.get(line.model)}) for line in lines)
