"""A frozen program changes only by an upgrade step that the changelog announces."""

from pathlib import Path

import pytest

from tests.integration.compatibility.frozen import RELEASES
from tests.integration.compatibility.programs import HEADING, UPGRADES, copy_upgraded, is_announced
from tests.unit.docs.blocks import ROOT

pytestmark = pytest.mark.gate


def test_each_patch_quotes_the_changelog() -> None:
    changelog = (ROOT / "CHANGELOG.md").read_text("utf-8")

    unannounced = [step.name for step in UPGRADES.glob("*/*") if not is_announced(step, changelog)]

    assert unannounced == [], f"begin each with {HEADING!r}, and words of its entry in CHANGELOG.md"


@pytest.mark.parametrize(
    ("heading", "expected"),
    [
        ("Upgrade step: Pass `scope=` to `revoke`", True),
        ("Upgrade step: Pass `sets=`", False),
        ("Upgrade step: ", False),
        ("Pass `scope=`", False),
    ],
)
def test_a_patch_is_announced_only_by_the_words_in_its_heading(heading: str, expected: bool, tmp_path: Path) -> None:
    step = tmp_path / "01.patch"
    step.write_text(f"{heading}\n")

    assert is_announced(step, "- Pass `scope=` to\n  `revoke`.") is expected


def test_a_patch_changes_the_copy_of_a_program(tmp_path: Path) -> None:
    release, step = RELEASES[0], tmp_path / "01.patch"
    diff = ["--- a/README.md", "+++ b/README.md", "@@ -1,2 +1,3 @@", " ```python", "+# upgraded", " # quickstart.py"]
    step.write_text("\n".join([f"{HEADING}a comment", *diff, ""]))

    copy_upgraded(release, [step], tmp_path / "copy")

    assert "# upgraded" in (tmp_path / "copy/README.md").read_text("utf-8")
    assert "# upgraded" not in (release / "programs/README.md").read_text("utf-8")
