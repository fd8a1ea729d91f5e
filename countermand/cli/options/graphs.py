"""How a command names the user's graph or application."""

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, NamedTuple

from cyclopts import Parameter

from countermand.agents.team.definition import Team
from countermand.agents.team.loading import load_tools
from countermand.agents.team.packs import Pack
from countermand.cli.options.models import choose_model, choose_team
from countermand.cli.terminal.console import USAGE, CommandError, print_progress
from countermand.cli.terminal.interruption import at_exit
from countermand.saga.model.errors import CountermandError
from countermand.settings import Settings

if TYPE_CHECKING:
    from countermand.agents.serving.state import ChatGraph
    from countermand.application.front_door import Countermand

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
    """See ``load_application``. Raises ``CommandError``."""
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
    """On embedded servers, run the undos of the project in the current folder until the process exits.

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
