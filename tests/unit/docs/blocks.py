"""The pages of the documentation, and their code blocks.

A block's language says what a reader, and therefore a test, does with it:

- ``python``, ``yaml`` and so on, with a file's name in the first line (``# app.py``): save it. A format without
  comments has the name in its fence, as in ``json title="langgraph.json"``.
- ``console``: type each line that begins with ``$``, and compare the output with the lines below it. There, ``…``
  stands for any text.
- ``console`` with a title: the same, but it needs the server in its title, whose own tests type these commands.
- ``sh``: commands that need an installer, Docker or an account. Tests only parse those of ``countermand``.
- ``python title="fragment"``: an excerpt, which only the reference and the concepts may have.
"""

import re
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[3]
FRAGMENT = 'python title="fragment"'

_FENCED = re.compile(r"^```([^\n]*)\n(.*?)^```", re.DOTALL | re.MULTILINE)
_NAME_IN_FIRST_LINE = re.compile(r"(?:#|--) ([\w/.-]+\.\w+)\n")
_NAME_IN_FENCE = re.compile(r'\w+ title="([\w/.-]+\.\w+)"')


@dataclass(frozen=True)
class Command:
    """A line that the reader types, and the output that the page shows for it."""

    line: str
    shown: str


@dataclass(frozen=True)
class Block:
    kind: str
    text: str

    @property
    def file_name(self) -> str | None:
        """The name under which the reader saves it, if any."""
        named = _NAME_IN_FENCE.fullmatch(self.kind) or _NAME_IN_FIRST_LINE.match(self.text)
        return named[1] if named else None

    @property
    def commands(self) -> list[Command]:
        """The commands of a ``console`` block. A backslash continues a command on the next line."""
        if self.kind != "console":
            return []
        _, *typed = re.split(r"^\$ ", self.text.replace("\\\n", " "), flags=re.MULTILINE)
        return [Command(*text.split("\n", maxsplit=1)) for text in typed]


def pages() -> list[Path]:
    return [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md")), *sorted((ROOT / "examples").rglob("*.md"))]


def name_of(page: Path) -> str:
    return str(page.relative_to(ROOT))


def blocks_of(page: Path) -> list[Block]:
    return [Block(kind, text) for kind, text in _FENCED.findall(page.read_text("utf-8"))]


def prose_of(page: Path) -> str:
    """The page without its code blocks."""
    return _FENCED.sub("", page.read_text("utf-8"))
