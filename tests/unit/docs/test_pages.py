"""What can be checked of the documentation without running it."""

import ast
import inspect
import re
from pathlib import Path

import pytest

import countermand
from tests.unit.docs.blocks import ROOT, blocks_of, pages


def test_the_readme_shows_the_quickstart() -> None:
    (example,) = (block for block in blocks_of(ROOT / "README.md") if block.kind == "python")

    assert (ROOT / "examples/quickstart.py").read_text("utf-8").endswith(example.text)


@pytest.mark.parametrize("page", pages(), ids=lambda page: page.name)
def test_fragments_pass_only_keywords_that_exist(page: Path) -> None:
    for block in blocks_of(page):
        for node in ast.walk(ast.parse(block.text if block.kind == 'python title="fragment"' else "")):
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and hasattr(countermand, node.func.id):
                signature = inspect.signature(getattr(countermand, node.func.id))
                signature.bind_partial(**{keyword.arg: None for keyword in node.keywords if keyword.arg})


@pytest.mark.parametrize("page", pages(), ids=lambda page: page.name)
def test_the_files_that_a_page_names_exist(page: Path) -> None:
    named = re.findall(r"[` ]((?:tests|benchmarks|examples|deploy|saga)/[\w/]+\.py)", page.read_text("utf-8"))

    assert [name for name in named if not (ROOT / name).exists()] == []


def test_every_page_is_in_the_navigation() -> None:
    navigation = (ROOT / "mkdocs.yml").read_text("utf-8")

    assert [page for page in pages() if f" {page.relative_to(ROOT)}\n" not in navigation] == []
