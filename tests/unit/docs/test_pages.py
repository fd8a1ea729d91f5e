"""What can be checked of the documentation without running it."""

import ast
import inspect
import re
import shlex
from pathlib import Path

import pytest

import countermand
from countermand.cli.main import app
from tests.support.reader import matches
from tests.unit.docs.blocks import FRAGMENT, ROOT, blocks_of, name_of, pages, prose_of
from tests.unit.docs.llms_txt import LLMS_TXT, llms_txt

each_page = pytest.mark.parametrize("page", pages(), ids=name_of)

GENERATED = {ROOT / "docs/reference/api.md", ROOT / "docs/reference/cli.md"}
"""Pages that get their headings from ``make docs``."""


def test_the_readme_shows_the_quickstart() -> None:
    (example,) = (block for block in blocks_of(ROOT / "README.md") if block.kind == "python")

    assert (ROOT / "examples/quickstart.py").read_text("utf-8").endswith(example.text.removeprefix("# quickstart.py\n"))


@each_page
def test_each_python_block_is_a_file_that_the_page_uses(page: Path) -> None:
    blocks = blocks_of(page)
    may_have_fragments = page.parent.name in {"reference", "concepts"}

    for block in blocks:
        if not block.kind.startswith("python") or (block.kind == FRAGMENT and may_have_fragments):
            continue
        assert block.file_name, f"this block has no file name, so no test runs it:\n{block.text}"
        module = Path(block.file_name).stem
        others = "".join(other.text for other in blocks if other.file_name != block.file_name and other.kind != "sh")
        is_collected = module.startswith(("test_", "conftest")) and "pytest" in others
        assert is_collected or re.search(rf"\b{module}\b", others), f"no command runs {block.file_name}"


@each_page
def test_fragments_pass_only_keywords_that_exist(page: Path) -> None:
    for block in blocks_of(page):
        for node in ast.walk(ast.parse(block.text if block.kind == FRAGMENT else "")):
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and hasattr(countermand, node.func.id):
                signature = inspect.signature(getattr(countermand, node.func.id))
                signature.bind_partial(**{keyword.arg: None for keyword in node.keywords if keyword.arg})


@each_page
def test_commands_that_no_test_runs_have_only_options_that_exist(page: Path) -> None:
    text = "".join(block.text for block in blocks_of(page) if block.kind == "sh").replace("\\\n", " ")

    for line in re.findall(r"^(?:\w+=\S+ )*countermand (.*?)(?: [|>&].*)?$", text, re.MULTILINE):
        _, apps, arguments = app.parse_commands(shlex.split(line, comments=True))
        assert apps[-1] is not app, f"no such command: countermand {line}"
        known = {name for option in apps[-1].assemble_argument_collection() for name in option.names}
        given = {word.partition("=")[0] for word in arguments if word.startswith("-") and word != "-"}
        assert given <= {*known, "--help"}, f"countermand {line}"


@each_page
def test_the_files_that_a_page_names_exist(page: Path) -> None:
    named = re.findall(r"[` ]((?:tests|benchmarks|examples|deploy|saga)/[\w/]+\.py)", page.read_text("utf-8"))

    assert [name for name in named if not (ROOT / name).exists() and not (page.parent / name).exists()] == []


def anchors_of(page: Path) -> set[str]:
    headings = re.findall(r"^#+ (.*)", prose_of(page), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings}


def leads_somewhere(link: str, page: Path) -> bool:
    path, _, anchor = link.partition("#")
    target = (page.parent / path).resolve() if path else page
    if not target.exists():
        return False
    return not anchor or target in GENERATED or anchor in anchors_of(target)


def test_every_link_leads_to_a_file_and_a_heading() -> None:
    broken = [
        f"{name_of(page)}: {link}"
        for page in {*pages(), *ROOT.glob("*.md"), LLMS_TXT}
        for link in re.findall(r"\]\((?!\w+:)([^)\s]+)\)", prose_of(page))
        if not leads_somewhere(link, page)
    ]

    assert not broken, "\n".join(sorted(broken))


def test_every_page_is_in_the_navigation() -> None:
    navigation = (ROOT / "mkdocs.yml").read_text("utf-8")

    assert [page for page in pages() if f" {name_of(page)}\n" not in navigation] == []


def test_llms_txt_lists_the_pages_of_the_contents() -> None:
    assert LLMS_TXT.read_text("utf-8") == llms_txt(), "run: python -m tests.unit.docs.llms_txt"


@pytest.mark.parametrize(
    ("shown", "is_same"),
    [
        ("undone: hotel\nundone:   flight\n", True),
        ("undone: … flight", True),
        ("…", True),
        ("undone: hotel", False),
        ("…flight…hotel…", False),
        ("", False),
    ],
)
def test_a_page_shows_a_commands_whole_output_or_marks_what_it_omits(shown: str, is_same: bool) -> None:
    assert matches(shown, "undone: hotel undone: flight\n") is is_same


def test_the_reference_for_tools_stays_short() -> None:
    assert len((ROOT / "docs/reference/tools.md").read_text().split()) <= 2_500
