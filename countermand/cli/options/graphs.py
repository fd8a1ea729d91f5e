"""Loads the graph or the application that a command is about, and checks the model that is to answer.

The first of these that is given decides:

1. an option: ``--graph app:agent``;
2. the setting ``COUNTERMAND_APP``: a graph or a ``Countermand``;
3. ``langgraph.json`` in the current folder;
4. the demo, if it is installed.

The user's graph is usually served by the command's own process, on its application's task queue. The demo is the
application of the settings' queue, so the workers of that queue serve it, and its orders outlive the command.
"""

import pkgutil
import shlex
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, Self

from countermand.agents.batch.lines import BatchLine
from countermand.agents.chat.served_graph import ServedGraph
from countermand.agents.models.allowed_files import grant_model
from countermand.agents.models.failures import ModelUnavailable
from countermand.agents.models.names import check_model_name, check_provider, with_absolute_paths
from countermand.cli.terminal.console import USAGE, CommandError, as_usage_error, print_progress
from countermand.cli.terminal.interruption import at_exit
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.toolset import Toolset
from countermand.settings import Settings
from countermand.tools.demo import DemoApplication, Simulator, load_demo
from countermand.tools.loading import APP_VARIABLE, load_tools

if TYPE_CHECKING:
    from countermand.agents.chat.serving.graph_state import ChatGraph
    from countermand.application.client import Countermand

_PROJECT = "langgraph.json"


class LoadedApplication(NamedTuple):
    """What a command has loaded: an application, the graph that was named, if any, and that graph's name."""

    sagas: Countermand
    graph: ChatGraph | None
    name: str


@dataclass(frozen=True)
class SelectedGraph:
    """The graph that answers a chat's messages or a batch's lines.

    Attributes:
        settings: The settings of its application.
        tools: The tools of its application.
        graph: Its name and task queue, by which workflows reach it.
        start: Serves the graph in this process until that exits; does nothing if workers serve the graph. This may
            start servers, so call it after all options have been checked.
        demo: The demo, if the graph is its own.
    """

    settings: Settings
    tools: Toolset
    graph: ServedGraph
    start: Callable[[], None] = field(default=lambda: None)
    demo: DemoApplication | None = None

    @property
    def task_queue(self) -> str:
        """The task queue of its sagas."""
        return self.graph.task_queue or self.settings.task_queue

    def open_simulator(self, url: str, stack: AsyncExitStack) -> Simulator | None:
        """Return the controls of the demo's providers, which close with the stack; None for any other graph."""
        if self.demo is None:
            return None
        simulator = self.demo.simulator(url)
        stack.push_async_callback(simulator.aclose)
        return simulator

    def configured(self, assignments: Sequence[str]) -> Self:
        """Return a copy whose graph has the values of ``--configurable``. Raises ``CommandError``."""
        templates = parse_assignments("--configurable", assignments)
        with as_usage_error(CountermandError):
            return replace(self, graph=self.graph.with_configurable(templates))

    def choose_model(self, given: str | None) -> str:
        """Return the checked name of the model that is to answer, or "" if the graph uses its own.

        ``given`` is the option ``--model``. Without it, the model of the settings applies, but only to a graph on the
        settings' task queue: the demo's, and not the user's own graph.

        Raises:
            CommandError: The graph takes no model, or the model is unknown or unavailable.
        """
        if given is not None:
            if not self.graph.takes_model:
                raise CommandError(f"--model: the graph {self.graph.name} has its own models: omit --model", USAGE)
            return check_model(given, self.settings, source="--model")

        is_users_graph = self.task_queue != self.settings.task_queue
        if not self.graph.takes_model or is_users_graph:
            return ""
        return check_model(self.settings.model, self.settings, source="COUNTERMAND_MODEL")

    def check_lines(self, lines: Sequence[BatchLine]) -> tuple[BatchLine, ...]:
        """Check the models of a batch's lines, and return the lines with absolute paths in their names.

        Raises:
            CommandError: As for ``choose_model``.
        """
        checked: dict[str | None, str] = {}
        for line in lines:
            if not line.model or line.model in checked:
                continue
            source = f"line {line.number}"
            if not self.graph.takes_model:
                problem = f"the graph {self.graph.name} has its own models: remove the field 'model'"
                raise CommandError(f"{source}: {problem}", USAGE)
            checked[line.model] = check_model(line.model, self.settings, source=source)
        return tuple(line.model_copy(update={"model": checked[line.model]}) if line.model else line for line in lines)


def parse_assignments(option: str, assignments: Sequence[str]) -> dict[str, str]:
    """Parse the values of a repeated option, such as ``region=eu``. Raises ``CommandError``."""
    values: dict[str, str] = {}
    for assignment in assignments:
        key, is_assignment, value = assignment.partition("=")
        if not is_assignment or key in values:
            raise CommandError(f"{option} {assignment!r}: give each key once, as in 'region=eu'", USAGE)
        values[key] = value
    return values


def load_selected_graph(graph: str | None, *, leave_to_workers: bool = False) -> SelectedGraph:
    """Load the graph that the options name; the caller has to ``start`` it. Raises ``CountermandError``.

    Without a name it is the demo's, which the workers of the settings serve.

    Args:
        graph: The option ``--graph``.
        leave_to_workers: Serve the user's graph only on embedded servers, whose own workers don't have it.
    """
    chosen = graph or default_graph()
    if not chosen:
        return _graph_of_demo()

    sagas, loaded, name = choose_application(chosen)
    if loaded is None:
        source = f"--graph {graph}" if graph else APP_VARIABLE
        raise CommandError(f"{source} is a Countermand: name a graph, as in app:agent", USAGE)

    # On a cluster, the user has deployed workers for their own graph.
    if leave_to_workers and not sagas.settings.embedded:
        return SelectedGraph(sagas.settings, sagas.tools, sagas.describe(loaded, name=name))

    def start() -> None:
        at_exit.callback(sagas.close)
        print_progress(f"Starting {name} …")
        sagas.serve(loaded, name=name)

    return SelectedGraph(sagas.settings, sagas.tools, sagas.describe(loaded, name=name), start)


def _graph_of_demo() -> SelectedGraph:
    sagas, graph, name = load_default_application()
    if graph is None:
        raise CommandError("there is no agent: name your graph with --graph app:agent", USAGE)
    # Without a task queue of its own, the graph is left to the workers of the settings.
    described = sagas.describe(graph, name=name).model_copy(update={"task_queue": None})
    return SelectedGraph(sagas.settings, sagas.tools, described, demo=load_demo())


def default_graph() -> str | None:
    """The graph or the ``Countermand`` of the settings, or else the graph of the project in the current folder."""
    if app := Settings().app:
        return app
    return _PROJECT if Path(_PROJECT).is_file() else None


def configured_application(settings: Settings) -> LoadedApplication | None:
    """Load the graph or the ``Countermand`` that the settings name; None if they name nothing."""
    if not settings.app:
        return None
    return choose_application(settings.app)


def choose_application(name: str) -> LoadedApplication:
    """Load the application and graph that a command names. Raises ``CommandError``."""
    from countermand.application.loading import load_application  # noqa: PLC0415 - it loads LangChain's agents

    with as_usage_error(CountermandError):
        return LoadedApplication(*load_application(name, at_exit))


def application_of_settings() -> Countermand:
    """The application that has the tools and the task queue of the settings."""
    from countermand.application.client import Countermand  # noqa: PLC0415 - it loads LangGraph

    settings = Settings()
    sagas = Countermand(load_tools(settings.app), name="worker", settings=settings)
    sagas.task_queue = settings.task_queue
    return sagas


def load_default_application() -> LoadedApplication:
    """The application of the settings, with the demo's graph unless they name another application."""
    sagas = application_of_settings()
    demo = load_demo(sagas.settings.app)
    if demo is None:
        return LoadedApplication(sagas, None, "")
    return LoadedApplication(sagas, pkgutil.resolve_name(demo.graph), demo.graph_name)


def serve_local_undos(graph: str | None) -> Settings:
    """Run an application's undos until the process exits, if its servers are embedded. Returns the settings to use.

    On a cluster, its workers run them: an operator's copy of the project may be configured for other providers.

    Args:
        graph: The option ``--graph``. By default, the application is that of the settings or the current folder.
    """
    if graph:
        sagas = choose_application(graph).sagas
        if sagas.settings.embedded:
            at_exit.enter_context(sagas)
        return sagas.settings

    settings = Settings()
    # A project that can't be loaded is not an error, since the saga may belong to another application. If the saga does
    # need this project, the command will say which worker it waits for.
    with suppress(CountermandError, CommandError):
        if settings.embedded and (project := default_graph()):
            serve_local_undos(project)
    return settings


def graph_option(graph: str | None) -> str:
    """The option by which the user has named the agents, for the commands that are suggested."""
    return f"--graph {shlex.quote(graph)}" if graph else ""


def check_model(name: str, settings: Settings, *, source: str) -> str:
    """Check that a model can be used; returns its name with absolute paths, as workers need it.

    Args:
        name: The name, with paths relative to the working directory.
        settings: Only an embedded worker shares this process's environment, so only for one is the API key checked.
        source: Where the name is from, for the error.

    Raises:
        CommandError: The model is unknown or unavailable.
    """
    with as_usage_error(ModelUnavailable, source):
        check_model_name(name)
        if settings.embedded:
            check_provider(name)

    absolute = with_absolute_paths(name)
    # A name such as script:PATH makes a worker read a file, which it does only if a user of its machine has allowed it.
    grant_model(absolute, settings.state_folder)
    return absolute
