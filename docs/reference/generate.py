"""Complete the reference pages in a folder from the code; ``make docs`` runs this on its copy of the pages."""

import re
import sys
from importlib import import_module
from pathlib import Path

from countermand.cli.main import app
from tests.support.public_types import OPAQUE, unexported_types

PACKAGES = (
    "countermand",
    *(f"countermand.{name}" for name in ("saga", "tools", "agents", "cache", "testing", "operations", "telemetry")),
    *(f"countermand.tools.providers.{name}" for name in ("stripe", "aws", "mail")),
)

FIRST = ("Countermand", "compensable", "irreversible", "Call", "SagaRolledBack", "SagaReport", "check")


def directive(module: str, name: str) -> str:
    """The lines that mkdocstrings replaces with the description of a name."""
    options = "members: false" if name in OPAQUE else f"inherited_members: {name == 'Countermand'}"
    return f"\n::: {module}.{name}\n    options: {{{options}}}"


with Path(sys.argv[1], "cli.md").open("a", encoding="utf-8") as page:
    commands = app.generate_docs(heading_level=2, flatten_commands=True)
    print(re.sub(r"^Example: (.*)", r"Example: `\1`", commands, flags=re.MULTILINE), file=page)

with Path(sys.argv[1], "api.md").open("a", encoding="utf-8") as page:
    for package in map(import_module, PACKAGES):
        print(f"\n## {package.__name__}", file=page)
        # One directive for each name: mkdocstrings can't read the `__all__` of a package that imports lazily.
        for name in sorted(package.__all__, key=lambda name: (*FIRST, name).index(name)):
            print(directive(package.__name__, name), file=page)
    print("\n## Other types\n\nThese appear in the signatures above. You don't import them.", file=page)
    for name, kind in sorted(unexported_types(PACKAGES).items()):
        print(directive(kind.__module__, name), file=page)
