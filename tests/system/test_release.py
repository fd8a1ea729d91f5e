"""What a release does before it publishes. No test can publish, so the workflows themselves are only checked."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from markdown_it import MarkdownIt

from tests.support.programs import ACTIONLINT

ROOT = Path(__file__).parents[2]
WORKFLOWS = ROOT / ".github/workflows"
REPOSITORY = "https://git.example/owner/project"
PAGES = f"{REPOSITORY}/blob/v1.2.3"
FILES = f"{REPOSITORY}/raw/v1.2.3"


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """A project that may be released as v1.2.3."""
    (tmp_path / "pyproject.toml").write_text('[project]\nversion = "1.2.3"\n')
    (tmp_path / "CHANGELOG.md").write_text("# Changelog\n\n## 1.2.3\n")
    (tmp_path / "README.md").write_text("# Project\n")
    return tmp_path


def prepare(checkout: Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, ROOT / ".ci/prepare_release.py", "v1.2.3", REPOSITORY]
    return subprocess.run(command, cwd=checkout, capture_output=True, text=True, check=False)


def for_pypi(markdown: str, checkout: Path) -> str:
    readme = checkout / "README.md"
    readme.write_text(markdown, "utf-8")
    prepared = prepare(checkout)
    assert prepared.returncode == 0, prepared.stderr
    return readme.read_text("utf-8")


@pytest.mark.gate
def test_actionlint_accepts_the_workflows() -> None:
    command = [ACTIONLINT.require(), *WORKFLOWS.iterdir()]

    checked = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)

    assert checked.returncode == 0, checked.stdout + checked.stderr


@pytest.mark.parametrize(
    ("file", "text", "problem"),
    [
        ("pyproject.toml", '[project]\nversion = "1.2.4"\n', "the tag is v1.2.3"),
        ("CHANGELOG.md", "## Unreleased\n\n## 1.2.30\n", "no heading '## 1.2.3'"),
        ("README.md", "It is not on\nPyPI yet.\n", "not on PyPI"),
    ],
)
def test_a_release_stops_if_a_file_does_not_fit_it(checkout: Path, file: str, text: str, problem: str) -> None:
    (checkout / file).write_text(text)

    prepared = prepare(checkout)

    assert prepared.returncode == 1
    assert problem in prepared.stderr


@pytest.mark.parametrize(
    ("written", "published"),
    [
        ("[`undo`](docs/a.md#undo)", f"[`undo`]({PAGES}/docs/a.md#undo)"),
        ("[below](#measured)", f"[below]({PAGES}/README.md#measured)"),
        ("[![A chat](chat.svg)](docs/a.md)", f"[![A chat]({FILES}/chat.svg)]({PAGES}/docs/a.md)"),
        ('<img src="docs/page.png" width="600">', f'<img src="{FILES}/docs/page.png" width="600">'),
        ("[guide]: docs/a.md", f"[guide]: {PAGES}/docs/a.md"),
    ],
)
def test_a_relative_link_leads_to_the_tagged_file(checkout: Path, written: str, published: str) -> None:
    assert for_pypi(written, checkout) == published


def test_code_and_absolute_links_stay_as_they_are(checkout: Path) -> None:
    markdown = "[Temporal](https://temporal.io), `undos[0](result)`\n\n```python\nundos[0](result)\n```\n"

    assert for_pypi(markdown, checkout) == markdown


def test_our_readme_has_no_relative_link_on_pypi(checkout: Path) -> None:
    # Until the first release, the README has the sentence that stops one.
    readme = (ROOT / "README.md").read_text("utf-8").replace("PyPI", "the index")

    html = MarkdownIt().enable("table").render(for_pypi(readme, checkout))

    targets = re.findall(r'(?:href|src|srcset)="([^"]*)"', html)
    assert any(target.startswith(FILES) for target in targets)
    assert [target for target in targets if not target.startswith("https://")] == []
    # Only the targets have changed.
    as_written = MarkdownIt().enable("table").render(readme)
    assert re.sub(r"<[^>]*>", "", html) == re.sub(r"<[^>]*>", "", as_written)
