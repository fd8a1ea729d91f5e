"""Imports the toolsets that commands use.

Commands such as ``chat`` and ``swarm`` know no application. A toolset gives them one::

    TOOLS = Toolset(book, cancel, graph="app:agent")    # in app.py
    COUNTERMAND_TOOLS=app:TOOLS countermand chat

An installed package can name its toolset in an entry point instead. ``load_tools`` combines all of these.
"""

import pkgutil
import sys
from importlib.metadata import entry_points
from pathlib import Path
from typing import TYPE_CHECKING, Any

from countermand.saga.model.errors import CountermandError, ToolDeclarationError
from countermand.saga.model.toolset import Toolset
from countermand.tools.builtin.toolset import BUILTIN

if TYPE_CHECKING:  # loading it takes a second
    from langgraph.pregel import Pregel


ENTRY_POINTS = "countermand.tools"
"""The entry-point group in which an installed package names its toolset."""

_VARIABLE = "COUNTERMAND_TOOLS"
_FALLBACK = "fallback"
"""The name of an entry point that is loaded only if there is no other toolset. The demo's package uses it."""


def load_tools(names: str = "") -> Toolset:
    """Combine the named toolsets, those of installed packages and the built-in tools, as the commands do.

    Args:
        names: ``module:attribute`` of each ``Toolset``, comma-separated, as in ``COUNTERMAND_TOOLS``.

    Raises:
        ToolDeclarationError: A name can't be imported or is not a toolset, or two toolsets conflict.
    """
    # For each toolset's name, where it was given. Error messages cite that.
    sources = {name.strip(): _VARIABLE for name in names.split(",") if name.strip()}
    installed = entry_points(group=ENTRY_POINTS)
    for entry in installed:
        if entry.name != _FALLBACK:
            sources.setdefault(entry.value, f"entry point {entry.name!r}")

    fallbacks = [entry for entry in installed if entry.name == _FALLBACK]
    if fallbacks and not sources:
        sources[fallbacks[0].value] = f"entry point {_FALLBACK!r}"

    toolsets = [_load(name, source) for name, source in sources.items()]
    return Toolset(BUILTIN, *toolsets)


def load_graph(tools: Toolset) -> "Pregel[Any, Any, Any, Any]":
    """Import the graph that a toolset names. Raises ``CountermandError`` if it names none, or if that fails."""
    if tools.graph is None:
        raise CountermandError("no loaded toolset has a graph: name one")
    graph: Any = import_named(tools.graph, "a toolset")
    # Only a compiled graph has this method. Its class is not imported here, because that import is slow.
    if not hasattr(graph, "get_subgraphs"):
        raise ToolDeclarationError(f"a toolset names {tools.graph!r} as its graph, which is not a compiled graph")
    return graph


def import_named(name: str, source: str, *, local: bool = True) -> object:
    """Import and return ``module:attribute``. With ``local``, the module may be in the current folder.

    Raises:
        ToolDeclarationError: The import failed. The message cites ``source``, the setting or option that gave the name.
    """
    if local and str(Path.cwd()) not in sys.path:
        # As with ``python -m``, a module can be in the current folder.
        sys.path.append(str(Path.cwd()))
    try:
        return pkgutil.resolve_name(name)
    except CountermandError:
        # The module has, say, declared a tool wrongly, and that error already explains itself.
        raise
    except Exception as error:
        # Third-party code can raise anything; report it together with the setting that named the module.
        reason = f"{error}" if isinstance(error, ImportError) else f"{type(error).__name__}: {error}"
        raise ToolDeclarationError(f"{source} names {name!r}, which can't be imported: {reason}") from error


def _load(name: str, source: str) -> Toolset:
    """Import a toolset. Only a name from the user's own setting may refer to a module in the current folder."""
    named = import_named(name, source, local=source == _VARIABLE)
    # The name may also be that of a ``Countermand`` object, which has its toolset in ``tools``.
    toolset = getattr(named, "tools", named)
    if not isinstance(toolset, Toolset):
        raise ToolDeclarationError(
            f"{source} names {name!r}, which is not a Toolset: define TOOLS = Toolset(...) in the module, "
            f"and name it as {name.partition(':')[0]}:TOOLS"
        )
    return toolset
