"""Complete the reference pages in a folder from the code; ``make docs`` runs this on its copy of the pages."""

import sys
from importlib import import_module
from pathlib import Path

from countermand.cli.main import app

PACKAGES = ("countermand", *(f"countermand.{name}" for name in ("tools.sql", "testing", "operations", "telemetry")))

with Path(sys.argv[1], "cli.md").open("a", encoding="utf-8") as page:
    print(app.generate_docs(heading_level=2, flatten_commands=True), file=page)

with Path(sys.argv[1], "api.md").open("a", encoding="utf-8") as page:
    for package in map(import_module, PACKAGES):
        print(f"\n## {package.__name__}", file=page)
        # One directive for each name: mkdocstrings can't read the `__all__` of a package that imports lazily.
        for name in package.__all__:
            print(f"\n::: {package.__name__}.{name}", file=page)
