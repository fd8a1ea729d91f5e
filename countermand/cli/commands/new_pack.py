"""``countermand new-pack``: create a working tool pack to start from."""

import re
import sqlite3
from contextlib import closing
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from countermand.cli.terminal.console import USAGE, CommandError, print_json, stdout

_TEMPLATE = Path(__file__).parents[1] / "pack_template"
_HIDDEN = ("env", "gitignore")
"""Files whose names start with a dot in the new folder; the template has none, because builds would skip them."""


def new_pack(
    name: Annotated[str, Parameter(help="The pack's name and folder: lower-case letters, digits and hyphens.")],
    /,
    *,
    json_output: Annotated[bool, Parameter(name="--json", help="Print the created folder as JSON.")] = False,
) -> None:
    """Create the folder."""
    module = name.replace("-", "_")
    if not re.fullmatch(r"[a-z][a-z0-9]*(-[a-z0-9]+)*", name):
        raise CommandError(f"{name!r} is not a pack's name: use lower-case letters, digits and hyphens", USAGE)
    if Path(name).exists():
        raise CommandError(f"{name} already exists: choose another name, or remove it", USAGE)
    if find_spec(module) is not None:
        raise CommandError(f"Python already has a module {module!r}: choose another name", USAGE)
    for source in sorted(_TEMPLATE.rglob("*")):
        if source.is_file() and source.suffix != ".pyc":
            path = str(source.relative_to(_TEMPLATE)).replace("my_pack", module)
            target = Path(name) / (f".{path}" if path in _HIDDEN else path)
            target.parent.mkdir(parents=True, exist_ok=True)
            text = source.read_text("utf-8").replace("my_pack", module).replace("my-pack", name)
            target.write_text(text, "utf-8")
    with closing(sqlite3.connect(Path(name) / "books.db")) as connection:
        connection.executescript((Path(name) / "books.sql").read_text("utf-8"))
    if json_output:
        print_json({"created": str(Path(name).absolute())})
        return
    stdout().print(
        f'Created {name}. Try it:\n\n  cd {name}\n  countermand chat -m "Lend me Dune"\n'
        "  pip install pytest pytest-asyncio\n  python -m pytest"
    )
