"""The programs of each release's documentation still print the same, after the upgrade steps of the changelog."""

from pathlib import Path

import pytest

from tests.integration.compatibility.frozen import RELEASES
from tests.integration.compatibility.programs import copy_upgraded, programs_of, upgrade_steps_of
from tests.system.docs.terminal import reader_with_servers

IN_THE_GATE = {"README.md", "docs/guides/approvals.md", "docs/guides/not-twice.md", "docs/guides/python.md"}

PROGRAMS = [
    pytest.param(
        release,
        name,
        id=f"{release.name}/{name}",
        marks=[pytest.mark.gate] if release == RELEASES[-1] and name in IN_THE_GATE else [],
    )
    for release in RELEASES
    for name in programs_of(release)
]


@pytest.mark.parametrize(("release", "name"), PROGRAMS)
async def test_the_commands_print_what_the_page_has_shown(release: Path, name: str, tmp_path: Path, full: bool) -> None:
    copy_upgraded(release, upgrade_steps_of(release), tmp_path / "programs")
    page = tmp_path / "programs" / name

    async with reader_with_servers(page, tmp_path, full=full) as reader:
        await reader.follow(page)
