"""Finds the ``Countermand`` or the graph that a command names, directly or in ``langgraph.json``."""

import inspect
import os
import sys
from pathlib import Path
from typing import Any, cast

from langgraph.graph import StateGraph
from pydantic import BaseModel, ValidationError

from countermand._env_file import ENV_FILE, read_env_file
from countermand.agents.calls.known_tools import tools_in
from countermand.agents.graphs.wrap import wrapping_of
from countermand.agents.packs import import_named
from countermand.agents.serving.state import ChatGraph
from countermand.application.client import Countermand
from countermand.application.names import module_at, name_after, task_queue_of
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.toolset import has_lifespan

_PROJECT = Path("langgraph.json")


class _Entry(BaseModel):
    path: str


class _Project(BaseModel):
    """The relevant part of ``langgraph.json``."""

    graphs: dict[str, str | _Entry]
    dependencies: tuple[str, ...] = ()
    env: str | dict[str, str] | None = None


def load_application(chosen: str) -> tuple[Countermand, ChatGraph | None, str]:
    """Import what a command names. Return the application, its graph (None if a ``Countermand`` is named) and a name.

    Args:
        chosen: ``module:attribute``, ``file.py:attribute``, a name in ``./langgraph.json``, or the path of such a file
            with one graph. The attribute may be a function without arguments that builds the graph.

    Raises:
        CountermandError: It is not found.
    """
    if ":" in chosen:
        _prepare_current_folder()
    place, _, attribute = (chosen if ":" in chosen else _look_up(chosen)).rpartition(":")
    module = _module_at(Path(place).resolve()) if place.endswith(".py") else place
    graph: Any = import_named(f"{module}:{attribute}", "the command" if ":" in chosen else "langgraph.json")
    name = f"{module}.{attribute}"[-64:]
    if isinstance(graph, Countermand):
        return graph, None, name
    named: object = graph
    if inspect.isfunction(graph) and not (inspect.signature(graph).parameters or inspect.iscoroutinefunction(graph)):
        graph = graph()
    graph = cast("Any", graph).compile() if isinstance(graph, StateGraph) else graph
    if not hasattr(graph, "get_subgraphs"):
        raise CountermandError(f"{module}:{attribute} is not a graph, or a function without arguments that returns one")
    sagas = _application_of(graph, module)
    if graph is not named:
        # No module holds this graph, but it is built without arguments, so its tools belong to no request.
        new = [tool for tool in tools_in(graph).values() if sagas.activities.known.find(tool.name) is None]
        sagas.add(*(tool for tool in new if not has_lifespan(tool)))
    return sagas, graph, name


def _application_of(graph: object, module: str) -> Countermand:
    """The ``Countermand`` that has wrapped a graph, or else the one in its module, or else a new one."""
    wrapping = wrapping_of(graph)
    variables = vars(sys.modules[module])
    candidates = [wrapping.application] if wrapping else variables.values()
    applications = {candidate for candidate in candidates if isinstance(candidate, Countermand)}
    if len(applications) > 1:
        raise CountermandError(f"{module} has several Countermand objects: wrap the graph with one, by sagas.wrap()")
    if applications:
        return applications.pop()
    sagas = Countermand()
    # No module holds this object, so it can't find its default name itself.
    sagas.task_queue = task_queue_of(name_after(Path(variables["__file__"]), sagas.settings), sagas.settings)
    return sagas


def _look_up(chosen: str) -> str:
    file = Path(chosen) if chosen.endswith(".json") else _PROJECT
    graphs = _prepare_project(file).graphs
    entries = [entry for name, entry in graphs.items() if name == chosen or chosen.endswith(".json")]
    if len(entries) != 1:
        raise CountermandError(
            f"{chosen!r} does not name one graph: use module:variable, as in app:agent, or choose one of the graphs "
            f"in {file}: {', '.join(graphs)}"
        )
    target = entries[0] if isinstance(entries[0], str) else entries[0].path
    return str(file.parent / target) if ".py:" in target else target


def _prepare_current_folder() -> None:
    """Load the environment variables of ``./langgraph.json``, or of ``.env`` if there is no such file."""
    if _PROJECT.is_file():
        _prepare_project(_PROJECT)
    else:
        os.environ.update(read_env_file(ENV_FILE) | dict(os.environ))


def _prepare_project(file: Path) -> _Project:
    """Read a project's file, set its variables, and make its folders importable."""
    try:
        project = _Project.model_validate_json(file.read_bytes())
    except OSError as error:
        raise CountermandError(f"{file}: {error.strerror}: name a module and its variable, as in app:agent") from error
    except ValidationError as error:
        problem = error.errors()[0]
        raise CountermandError(f"{file}: {'.'.join(map(str, problem['loc']))}: {problem['msg']}") from error
    variables = read_env_file(file.parent / project.env) if isinstance(project.env, str) else project.env or {}
    # The project's own variables take precedence over those that the command has taken from .env.
    defaults = read_env_file(ENV_FILE)
    for name, value in variables.items():
        if os.environ.get(name) in {None, defaults.get(name)}:
            os.environ[name] = value
    sys.path += [str((file.parent / folder).resolve()) for folder in project.dependencies if folder.startswith(".")]
    return project


def _module_at(file: Path) -> str:
    """Put the root of a file's package on ``sys.path``, and return the file's module name."""
    if not file.is_file():
        raise CountermandError(f"{file} does not exist")
    root, module = module_at(file)
    sys.path.insert(0, str(root))
    return module
