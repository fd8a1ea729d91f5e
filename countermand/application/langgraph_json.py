"""Reads ``langgraph.json``: its graphs, its environment variables and its folders. This does not load LangGraph."""

import os
import sys
from pathlib import Path

from pydantic import BaseModel, ValidationError

from countermand._env_file import ENV_FILE, read_env_file
from countermand.saga.model.errors import CountermandError

_PROJECT = Path("langgraph.json")


class _GraphEntry(BaseModel):
    """A graph in ``langgraph.json`` that is given as an object, and not only as its path."""

    path: str


class _ProjectConfig(BaseModel):
    """The relevant part of ``langgraph.json``."""

    graphs: dict[str, str | _GraphEntry]
    dependencies: tuple[str, ...] = ()
    env: str | dict[str, str] | None = None


def look_up_graph(chosen: str) -> str:
    """Return the ``module:attribute`` of a graph's name in ``./langgraph.json``, or of a project file's only graph."""
    is_file = chosen.endswith(".json")
    file = Path(chosen) if is_file else _PROJECT
    graphs = _prepare_project(file).graphs
    entries = [entry for name, entry in graphs.items() if is_file or name == chosen]
    if len(entries) != 1:
        raise CountermandError(
            f"{chosen!r} does not name one graph: use module:variable, as in app:agent, or choose one of the graphs "
            f"in {file}: {', '.join(graphs)}"
        )

    entry = entries[0]
    target = entry if isinstance(entry, str) else entry.path
    if ".py:" in target:
        # A file's path is relative to the project's file.
        return str(file.parent / target)
    return target


def prepare_current_folder() -> None:
    """Load the environment variables of ``./langgraph.json``, or of ``.env`` if there is no such file."""
    if _PROJECT.is_file():
        _prepare_project(_PROJECT)
    else:
        for name, value in read_env_file(ENV_FILE).items():
            os.environ.setdefault(name, value)


def _prepare_project(file: Path) -> _ProjectConfig:
    """Read a project's file, set its variables, and make its folders importable."""
    try:
        project = _ProjectConfig.model_validate_json(file.read_bytes())
    except OSError as error:
        raise CountermandError(f"{file}: {error.strerror}: name a module and its variable, as in app:agent") from error
    except ValidationError as error:
        problem = error.errors()[0]
        raise CountermandError(f"{file}: {'.'.join(map(str, problem['loc']))}: {problem['msg']}") from error

    # ``env`` has either the variables, or the path of a file with them.
    variables = project.env or {}
    if isinstance(variables, str):
        variables = read_env_file(file.parent / variables)
    # The project's own variables take precedence over those that the command has taken from .env.
    defaults = read_env_file(ENV_FILE)
    for name, value in variables.items():
        if os.environ.get(name) in {None, defaults.get(name)}:
            os.environ[name] = value

    # A dependency that does not begin with a dot is a package, not a folder.
    sys.path += [str((file.parent / folder).resolve()) for folder in project.dependencies if folder.startswith(".")]
    return project
