"""How a command names the user's graph or application."""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, NamedTuple

from cyclopts import Parameter

from countermand.agents.models.failures import ModelUnavailable
from countermand.agents.models.files import grant_model
from countermand.agents.models.names import check_model_name, check_provider, with_absolute_paths
from countermand.agents.swarm.lines import Line
from countermand.agents.team.definition import Team
from countermand.agents.team.packs import Pack, TeamInvalid, load_team, load_tools
from countermand.cli.terminal.console import USAGE, CommandError, print_progress
from countermand.cli.terminal.interruption import at_exit
from countermand.saga.model.errors import CountermandError
from countermand.settings import Settings

if TYPE_CHECKING:
    from countermand.agents.serving.state import ChatGraph
    from countermand.application.client import Countermand

ApplicationChoice = Annotated[
    str | None,
    Parameter(
        help="A graph (app:agent, or its name in langgraph.json) or a Countermand (app:sagas). "
        "Default: COUNTERMAND_GRAPH, or else the graph in langgraph.json, unless COUNTERMAND_TOOLS is set."
    ),
]
GraphChoice = Annotated[
    str | None, Parameter(name="--graph", help="Your LangGraph graph: app:agent, or its name in langgraph.json.")
]

_PROJECT = "langgraph.json"

TeamChoice = Annotated[str | None, Parameter(name="--team", help="A team of a pack, or a YAML file.")]


class Responder(NamedTuple):
    """Who answers messages and lines, and where. A graph has no ``model``."""

    settings: Settings
    tools: Pack
    task_queue: str
    team: Team
    model: str


def default_graph(team: str | None, model: str | None) -> str | None:
    """The graph of the settings, or of the project in the current folder, unless a team is chosen."""
    if team or model:
        return None
    settings = Settings()
    return settings.graph or (_PROJECT if Path(_PROJECT).is_file() and not settings.tools else None)


def choose_application(name: str) -> "tuple[Countermand, ChatGraph | None, str]":
    """Load the application and graph that a command names. Raises ``CommandError``."""
    from countermand.application.loading import load_application  # noqa: PLC0415 - it loads LangChain's agents

    try:
        return load_application(name)
    except CountermandError as error:
        raise CommandError(str(error), USAGE) from error


def choose_responder(
    graph: str | None,
    team: str | None = None,
    model: str | None = None,
    *,
    leave_to_workers: bool = False,
    private: bool = False,
) -> Responder:
    """Check a team and its model, or serve a graph until the process exits. Raises ``CountermandError``.

    With ``leave_to_workers``, it serves the graph only on embedded servers, whose own workers don't have it. With
    ``private``, it serves the graph on servers of its own, so that it continues none of the application's work.
    """
    graph = graph or default_graph(team, model)
    if graph is None:
        settings = Settings()
        agents = choose_team(team, settings)
        return Responder(
            settings, load_tools(settings.tools), settings.task_queue, agents, choose_model(model, settings)
        )
    if team or model:
        raise CommandError("--graph has its own agents and models: omit --team and --model", USAGE)
    sagas, loaded, name = choose_application(graph)
    if loaded is None:
        raise CommandError(f"--graph {graph} is a Countermand: name a graph, as in app:agent", USAGE)
    if leave_to_workers and not sagas.settings.embedded:
        return Responder(sagas.settings, sagas.tools, sagas.task_queue, sagas.describe(loaded, name=name), "")
    if private:
        from countermand.testing.isolation import isolated  # noqa: PLC0415 - it loads the worker

        at_exit.enter_context(isolated(sagas))
    at_exit.callback(sagas.close)
    print_progress(f"Starting {name} …")
    return Responder(sagas.settings, sagas.tools, sagas.task_queue, sagas.serve(loaded, name=name), "")


def serve_local_undos() -> None:
    """Run the undos of the current folder's project until the process exits, if the servers are embedded.

    On a cluster, its workers run them: an operator's copy of the project may be configured for other providers.
    """
    settings = Settings()
    if not (settings.embedded and (settings.graph or Path(_PROJECT).is_file())):
        return
    # The saga may belong to something else; if not, the command says which worker it waits for.
    with suppress(CountermandError, CommandError):
        sagas, _, _ = choose_application(settings.graph or _PROJECT)
        if sagas.settings.embedded:
            at_exit.enter_context(sagas)


# The options ``--team`` and ``--model``, checked before a command starts anything.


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
