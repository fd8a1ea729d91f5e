"""Imports the tools that commands and the workers of the settings' task queue use."""

import pkgutil
import sys
from pathlib import Path

from countermand.saga.model.errors import CountermandError, ToolDeclarationError
from countermand.saga.model.toolset import Toolset
from countermand.tools.builtin.toolset import BUILTIN
from countermand.tools.demo import load_demo

APP_VARIABLE = "COUNTERMAND_APP"


def load_tools(app: str = "") -> Toolset:
    """Return the built-in tools and those of a ``Countermand``, as the commands do.

    Args:
        app: As in ``COUNTERMAND_APP``; by default the demo, if it is installed. A graph adds no tools here, because
            only the workers of its own application serve them.

    Raises:
        ToolDeclarationError: It can't be imported.
    """
    named = import_named(app, APP_VARIABLE) if is_import_name(app) else load_demo(app)
    toolset = _toolset_of(named)
    if toolset is None:
        return Toolset(BUILTIN)
    # ``declared`` includes the tools of ``add`` and ``wrap``, for which a worker needs activities too.
    return Toolset(BUILTIN, toolset, *toolset.declared)


def is_import_name(app: str) -> bool:
    """Whether an application is named as ``module:attribute``, and not by a file or as in ``langgraph.json``."""
    return ":" in app and ".py:" not in app


def may_have_toolset(app: str) -> bool:
    """Whether another process should import an application for ``load_tools``. This imports nothing itself."""
    if not is_import_name(app):
        return False
    module, _, attribute = app.partition(":")
    if module in sys.modules:
        return _toolset_of(getattr(sys.modules[module], attribute, None)) is not None
    # An import of the running script could repeat its effects.
    script = getattr(sys.modules["__main__"], "__file__", None) or ""
    return Path(script).stem != module.rpartition(".")[2]


def _toolset_of(named: object) -> Toolset | None:
    # A ``Countermand`` and a ``DemoApplication`` have their toolset in ``tools``.
    toolset = getattr(named, "tools", None)
    return toolset if isinstance(toolset, Toolset) else None


def import_named(name: str, source: str) -> object:
    """Import and return ``module:attribute``. The module may be in the current folder.

    Raises:
        ToolDeclarationError: The import failed. The message cites ``source``, the setting or option that gave the name.
    """
    if str(Path.cwd()) not in sys.path:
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
