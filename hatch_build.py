"""Stops the build of a checkout without symbolic links, whose wheel would lack most of the code."""

from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

LINKED_PACKAGES = ("agents", "cache", "saga", "tools")


class SymlinkCheckHook(BuildHookInterface):
    """Runs for wheels, sdists and editable installs. Without ``core.symlinks``, Git writes each link as a text file."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:  # noqa: ARG002 - hatchling's signature
        """Exit with an error unless each linked package is there."""
        for package in LINKED_PACKAGES:
            if not Path(self.root, "countermand", package, "__init__.py").is_file():
                raise SystemExit(
                    f"countermand/{package} is not a link to ../{package}, so the build would lack that package: "
                    "clone again with 'git clone -c core.symlinks=true' (on Windows, in WSL)"
                )
