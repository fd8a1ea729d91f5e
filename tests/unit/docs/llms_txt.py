"""The list of pages in ``llms.txt`` (https://llmstxt.org), which is made from ``docs/README.md``.

``python -m tests.unit.docs.llms_txt`` rewrites the list. The summary and the rules above it are written by hand.
"""

import posixpath
import re

from tests.unit.docs.blocks import ROOT, prose_of

LLMS_TXT = ROOT / "llms.txt"
CONTENTS = ROOT / "docs/README.md"

_LINK = re.compile(r"\[([^\]]+)\]\(([^)\s]+)\)")
_START_OF_ENTRY = re.compile(r"\n(?=[-|\n])")
"""A line break before an item of a list, a row of a table, or the end of a paragraph."""


def _purpose_of(entry: str) -> str:
    """What the contents say about a page: the first cell of a row, or the text after the link in a list."""
    if entry.startswith("|"):
        task = entry.split("|")[1].strip()
        return f"to {task.removeprefix('to ')}"
    if entry.startswith("- "):
        return entry.partition("): ")[2]
    return ""


def _lines_of(entry: str) -> list[str]:
    """One line for each page to which an entry links."""
    purpose = _LINK.sub(r"\1", _purpose_of(entry))
    lines: list[str] = []
    for title, target in _LINK.findall(entry):
        path = target if "://" in target else posixpath.normpath(f"docs/{target}")
        link = f"- [{title}]({path})"
        lines.append(f"{link}: {purpose}" if purpose else link)
    return lines


def llms_txt() -> str:
    """The file as it should be: its own beginning, and then each section of the contents."""
    text, _, _ = LLMS_TXT.read_text("utf-8").partition("\n## ")
    _, *sections = prose_of(CONTENTS).split("\n## ")
    for section in sections:
        heading, _, body = section.partition("\n")
        entries = [" ".join(entry.split()) for entry in _START_OF_ENTRY.split(body)]
        lines = [line for entry in entries for line in _lines_of(entry)]
        text += "\n".join(["", f"## {heading}", "", *lines, ""])
    return text


if __name__ == "__main__":
    LLMS_TXT.write_text(llms_txt(), "utf-8")
