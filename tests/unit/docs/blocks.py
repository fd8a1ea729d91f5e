"""The code blocks of the documentation."""

import re
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[3]


@dataclass(frozen=True)
class Block:
    place: str
    kind: str
    text: str

    @property
    def file_name(self) -> str | None:
        """The name in its first line, if the reader is to save it."""
        return named[1] if (named := re.match(r"# (\w+\.\w+)\n", self.text)) else None


def pages() -> list[Path]:
    return [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]


def blocks_of(page: Path) -> list[Block]:
    fenced = re.findall(r"^```([^\n]*)\n(.*?)^```", page.read_text("utf-8"), re.DOTALL | re.MULTILINE)
    return [Block(f"{page.name}-{no}", kind, text) for no, (kind, text) in enumerate(fenced, start=1)]
