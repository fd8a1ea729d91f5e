"""The programs of a release's documentation, and the upgrade steps that later releases require of them.

A frozen program is a page without its prose: only the files to save, the commands, and their output. It never changes.
An upgrade step is a patch in ``upgrades/<release>/``, which is applied to a copy. Its first line quotes the changelog::

    Upgrade step: `alternatives` defaults to `()`

To write one, edit a copy that has all earlier steps, and append its ``git diff`` to that line::

    python -m tests.integration.compatibility.programs 0.6 /tmp/programs
"""

import shutil
import subprocess
import sys
from pathlib import Path

from tests.integration.compatibility.frozen import FOLDER
from tests.unit.docs.blocks import ROOT, blocks_of, name_of, pages

UPGRADES = Path(__file__).parent / "upgrades"
HEADING = "Upgrade step: "


def freeze_programs(programs: Path) -> None:
    # The pages of the examples are left out: their programs are files of the repository, which change with it.
    for page in (page for page in pages() if not page.is_relative_to(ROOT / "examples")):
        blocks = [block for block in blocks_of(page) if block.file_name or block.commands]
        if any(block.commands for block in blocks):
            frozen = programs / name_of(page)
            frozen.parent.mkdir(parents=True, exist_ok=True)
            frozen.write_text("\n".join(f"```{block.kind}\n{block.text}```\n" for block in blocks), "utf-8")


def programs_of(release: Path) -> list[str]:
    """The names of its pages, such as ``docs/guides/deploy.md``."""
    programs = release / "programs"
    return sorted(page.relative_to(programs).as_posix() for page in programs.rglob("*.md"))


def upgrade_steps_of(release: Path) -> list[Path]:
    """The patches, in the order in which they are applied."""
    return sorted((UPGRADES / release.name).glob("*"))


def is_announced(step: Path, changelog: str) -> bool:
    """Whether a changelog has the words that a patch quotes, however its lines are wrapped."""
    heading = step.read_text("utf-8").partition("\n")[0]
    quoted = " ".join(heading.removeprefix(HEADING).split())
    return heading.startswith(HEADING) and bool(quoted) and quoted in " ".join(changelog.split())


def copy_upgraded(release: Path, steps: list[Path], folder: Path) -> None:
    """Copy a release's programs into a new git repository, in which ``git diff`` shows the edits after these steps."""
    shutil.copytree(release / "programs", folder)
    for arguments in (["init", "--quiet"], *(["apply", step] for step in steps), ["add", "."]):
        command = ["git", *arguments]
        subprocess.run(command, cwd=folder, check=True)


if __name__ == "__main__":
    chosen = FOLDER / sys.argv[1]
    copy_upgraded(chosen, upgrade_steps_of(chosen), Path(sys.argv[2]))
