"""The tool registry: loads built-in tools, installed packs and modules named in the settings."""

import sys
from collections.abc import Mapping
from importlib import import_module
from importlib.metadata import entry_points
from pathlib import Path

from countermand.saga.model.errors import CountermandError, ToolDeclarationError
from countermand.saga.model.tool import AnyTool, declared

BUILTIN = ("revoke_order", "daily_limit", "plan_script", "run_script", "model_budget")
"""Modules of the tools that are always loaded."""

ENTRY_POINTS = "countermand.tools"
"""The entry-point group in which an installed package registers its tools."""

DEMO = "demo"
"""The entry point of the demo pack, which is loaded only if there is no other pack."""


def load_tools(modules: str = "") -> Mapping[str, AnyTool]:
    """Import all packs and return all tools by name.

    Packs are the given modules and those of installed packages. The demo pack is loaded only if there is no other.

    Args:
        modules: Comma-separated modules to import (the setting ``tools``).

    Raises:
        ToolDeclarationError: A module can't be imported, or contains an invalid tool declaration.
    """
    for name in BUILTIN:
        import_module(f"countermand.tools.builtin.{name}")
    named = [name.strip() for name in modules.split(",") if name.strip()]
    installed = {entry_point.name: entry_point.module for entry_point in entry_points(group=ENTRY_POINTS)}
    demo = installed.pop(DEMO)
    if named and str(Path.cwd()) not in sys.path:
        # As with ``python -m``, a module can be in the current folder.
        sys.path.append(str(Path.cwd()))
    for module in named:
        _import(module, "COUNTERMAND_TOOLS")
    for name, module in installed.items():
        _import(module, f"entry point {name!r}")
    if not named and not installed:
        _import(demo, f"entry point {DEMO!r}")
    return declared()


def _import(module: str, named_by: str) -> None:
    try:
        import_module(module)
    except CountermandError:
        raise
    except Exception as error:
        # Third-party code can raise anything; report it together with the setting that named the module.
        reason = f"{error}" if isinstance(error, ImportError) else f"{type(error).__name__}: {error}"
        raise ToolDeclarationError(f"{named_by} names {module!r}, which can't be imported: {reason}") from error
