"""The option ``--graph``: the command's own process serves the user's graph."""

from contextlib import suppress
from pathlib import Path
from typing import Annotated, NamedTuple

from cyclopts import Parameter

from countermand.agents.team.definition import Team
from countermand.agents.team.loading import load_tools
from countermand.agents.team.packs import Pack
from countermand.cli.options.models import choose_model, choose_team
from countermand.cli.terminal.console import USAGE, CommandError, print_progress
from countermand.cli.terminal.interruption import at_exit
from countermand.saga.model.errors import CountermandError
from countermand.settings import Settings

GraphChoice = Annotated[
    str | None, Parameter(name="--graph", help="Your LangGraph graph: app:agent, or its name in langgraph.json.")
]

_PROJECT = "langgraph.json"


class Responder(NamedTuple):
    """Who answers messages and lines, and where. A graph has no ``model``."""

    settings: Settings
    tools: Pack
    task_queue: str
    team: Team
    model: str


def default_graph(team: str | None, model: str | None) -> str | None:
    """The graph of the project in the current folder, unless an option or a setting chooses a team."""
    return _PROJECT if Path(_PROJECT).is_file() and not (team or model or Settings().tools) else None


def choose_responder(graph: str | None, team: str | None = None, model: str | None = None) -> Responder:
    """Check a team and its model, or serve a graph until the process exits. Raises ``CountermandError``."""
    graph = graph or default_graph(team, model)
    if graph is None:
        settings = Settings()
        agents = choose_team(team, settings)
        return Responder(
            settings, load_tools(settings.tools), settings.task_queue, agents, choose_model(model, settings)
        )
    if team or model:
        raise CommandError("--graph has its own agents and models: omit --team and --model", USAGE)
    from countermand.application.loading import load_graph  # noqa: PLC0415 - it loads LangChain's agents

    try:
        sagas, loaded, name = load_graph(graph)
    except CountermandError as error:
        raise CommandError(str(error), USAGE) from error
    at_exit.callback(sagas.close)
    print_progress(f"Starting {name} …")
    return Responder(sagas.settings, sagas.tools, sagas.task_queue, sagas.serve(loaded, name=name), "")


def serve_local_undos() -> None:
    """On embedded servers, run the undos of the project in the current folder until the process exits.

    On a cluster, its workers run them: an operator's copy of the project may be configured for other providers.
    """
    if not (Settings().embedded and Path(_PROJECT).is_file()):
        return
    from countermand.application.loading import load_graph  # noqa: PLC0415 - it loads LangChain's agents

    # The saga may belong to something else; if not, the command says which worker it waits for.
    with suppress(CountermandError):
        sagas, _, _ = load_graph(_PROJECT)
        if sagas.settings.embedded:
            at_exit.enter_context(sagas)
