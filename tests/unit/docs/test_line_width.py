"""Markdown prose has the line width of the code."""

import os
import re
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[3]
MAX_WIDTH = 120

_NOT_OURS = re.compile(r"\..*|__pycache__|build|dist|.*\.egg-info")
"""Folders that hold nothing under version control."""

_UNLIMITED = re.compile(r"^\s*```.*?^\s*```|^\s*\|.*?$|\]\([^)\n]*\)|https?://\S+", re.MULTILINE | re.DOTALL)
"""What may exceed the width: code blocks, tables and link targets."""


def _markdown_files() -> Iterator[Path]:
    for folder, subfolders, names in os.walk(ROOT):
        subfolders[:] = [name for name in subfolders if not _NOT_OURS.fullmatch(name)]
        yield from (Path(folder, name) for name in names if name.endswith(".md"))


def _too_wide(text: str) -> Iterator[int]:
    prose = _UNLIMITED.sub(lambda match: "\n" * match[0].count("\n"), text)
    return (number for number, line in enumerate(prose.splitlines(), start=1) if len(line) > MAX_WIDTH)


def test_markdown_lines_fit_the_width() -> None:
    pages = sorted(_markdown_files())
    found = [f"{path.relative_to(ROOT)}:{line}" for path in pages for line in _too_wide(path.read_text("utf-8"))]

    assert not found, f"over {MAX_WIDTH} characters: {', '.join(found)}"


def test_only_prose_is_measured() -> None:
    wide = "word " * 30
    text = f"{wide}\n\n```\n{wide}\n```\n\n| {wide} |\n\n[page](https://example.com/{'x' * MAX_WIDTH})\n{wide}\n"

    assert list(_too_wide(text)) == [1, 10]
