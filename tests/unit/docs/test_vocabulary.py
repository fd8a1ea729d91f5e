"""Checks the wording of code and documentation. CONTRIBUTING.md lists the phrases to avoid, in backticks."""

import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
GUIDE = ROOT / "CONTRIBUTING.md"
MAX_WIDTH = 120

_NOT_OURS = re.compile(r"\..*|__pycache__|build|dist|.*\.egg-info")
"""Folders that hold nothing under version control."""

_UNLIMITED = re.compile(r"^\s*```.*?^\s*```|^\s*\|.*?$|\]\([^)\n]*\)|https?://\S+", re.MULTILINE | re.DOTALL)
"""What may exceed the width: code blocks, tables and link targets."""


def _avoided() -> dict[str, str]:
    """The phrases of the guide's table, each with what to write instead."""
    table = GUIDE.read_text("utf-8").partition("| avoid | write |")[2].partition("\n\n")[0]
    rows = [line.strip("| ").split(" | ") for line in table.splitlines() if "`" in line]
    return {phrase: instead for avoid, instead in rows for phrase in re.findall(r"`(.+?)`", avoid)}


AVOIDED = _avoided()


def _sources() -> Iterator[Path]:
    for folder, subfolders, names in os.walk(ROOT):
        subfolders[:] = [name for name in subfolders if not _NOT_OURS.fullmatch(name)]
        yield from (Path(folder, name) for name in names if name.endswith((".py", ".md")))


def _wording(text: str, avoided: Mapping[str, str]) -> Iterator[tuple[int, str]]:
    """Line number and message for each phrase to avoid, also where it continues on the next line."""
    # In lower case and without comment signs, a plain search rules out nearly every phrase.
    plain = " ".join(text.lower().replace("#", " ").split())
    for phrase, instead in avoided.items():
        if phrase not in plain:
            continue
        pattern = r"\b" + r"[\s#]+".join(map(re.escape, phrase.split())) + r"\b"
        for match in re.finditer(pattern, text, re.IGNORECASE):
            yield text.count("\n", 0, match.start()) + 1, f"{phrase!r}: write {instead}"


def _too_wide(text: str) -> Iterator[int]:
    prose = _UNLIMITED.sub(lambda match: "\n" * match[0].count("\n"), text)
    return (number for number, line in enumerate(prose.splitlines(), start=1) if len(line) > MAX_WIDTH)


def test_code_and_documentation_use_the_glossary() -> None:
    found: list[str] = []
    for path in sorted(_sources()):
        text = path.read_text("utf-8")
        if path == GUIDE:
            text = re.sub(r"`[^`\n]+`", "", text)
        found += [f"{path.relative_to(ROOT)}:{line}: {message}" for line, message in _wording(text, AVOIDED)]

    assert not found, "\n".join(found)


def test_markdown_lines_fit_the_width() -> None:
    pages = [path for path in sorted(_sources()) if path.suffix == ".md"]
    found = [f"{path.relative_to(ROOT)}:{line}" for path in pages for line in _too_wide(path.read_text("utf-8"))]

    assert not found, f"over {MAX_WIDTH} characters: {', '.join(found)}"


@pytest.mark.parametrize("phrase", AVOIDED)
def test_a_phrase_to_avoid_is_found_across_lines(phrase: str) -> None:
    text = "x = 1\n# It " + phrase.capitalize().replace(" ", "\n# ") + " here."

    assert (2, f"{phrase!r}: write {AVOIDED[phrase]}") in list(_wording(text, AVOIDED))


def test_only_prose_is_measured() -> None:
    wide = "word " * 30
    text = f"{wide}\n\n```\n{wide}\n```\n\n| {wide} |\n\n[page](https://example.com/{'x' * MAX_WIDTH})\n{wide}\n"

    assert list(_too_wide(text)) == [1, 10]
