"""Loads the toolsets and packs that the settings and installed packages name."""

import pkgutil
import sys
from importlib.metadata import entry_points
from pathlib import Path

from countermand.agents.team.packs import Pack
from countermand.saga.model.errors import CountermandError, ToolDeclarationError
from countermand.saga.model.toolset import Toolset
from countermand.tools.builtin.toolset import BUILTIN

ENTRY_POINTS = "countermand.tools"
"""The entry-point group in which an installed package names its toolset."""

_VARIABLE = "COUNTERMAND_TOOLS"
_FALLBACK = "fallback"
"""The name of an entry point that is loaded only if there is no other toolset."""


def load_tools(names: str = "") -> Pack:
    """Combine the named toolsets, those of installed packages and the built-in tools, as the commands do.

    Args:
        names: ``module:attribute`` of each ``Toolset`` or ``Pack``, comma-separated, as in ``COUNTERMAND_TOOLS``.

    Raises:
        ToolDeclarationError: A name can't be imported or is not a toolset, or two toolsets conflict.

    Example::

        tools = load_tools("shop.tools:TOOLS")
    """
    sources = {name.strip(): _VARIABLE for name in names.split(",") if name.strip()}
    for entry in sorted(entry_points(group=ENTRY_POINTS), key=lambda entry: entry.name == _FALLBACK):
        if entry.name != _FALLBACK or not sources:
            sources.setdefault(entry.value, f"entry point {entry.name!r}")
    return Pack(BUILTIN, *(_load(name, source) for name, source in sources.items()))


def import_named(name: str, source: str, *, local: bool = True) -> object:
    """The object ``module:attribute``. Raises ``ToolDeclarationError``, which says that ``source`` has named it."""
    if local and str(Path.cwd()) not in sys.path:
        # As with ``python -m``, a module can be in the current folder.
        sys.path.append(str(Path.cwd()))
    try:
        return pkgutil.resolve_name(name)
    except CountermandError:
        raise
    except Exception as error:
        # Third-party code can raise anything; report it together with the setting that named the module.
        reason = f"{error}" if isinstance(error, ImportError) else f"{type(error).__name__}: {error}"
        raise ToolDeclarationError(f"{source} names {name!r}, which can't be imported: {reason}") from error


def _load(name: str, source: str) -> Toolset:
    named = import_named(name, source, local=source == _VARIABLE)
    # A ``Countermand`` stands for its tools.
    toolset = getattr(named, "tools", named)
    if not isinstance(toolset, Toolset):
        raise ToolDeclarationError(
            f"{source} names {name!r}, which is not a Toolset: define TOOLS = Toolset(...) in the module, "
            f"and name it as {name.partition(':')[0]}:TOOLS"
        )
    return toolset
