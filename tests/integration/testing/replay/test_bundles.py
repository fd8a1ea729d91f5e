"""The golden bundles replay unchanged with the current code, arguments and order included."""

from pathlib import Path

import pytest

from countermand.testing.replay.bundle import load
from countermand.testing.replay.check import check
from tests.integration.testing.replay.make_bundles import ENDINGS, FOLDER
from tests.support.toolset import SHARED

BUNDLES = sorted(FOLDER.glob("*.json"))


def test_every_kind_of_ending_has_a_bundle() -> None:
    assert {path.stem for path in BUNDLES} == {*ENDINGS}


@pytest.mark.parametrize("path", BUNDLES, ids=lambda path: path.stem)
async def test_the_current_code_issues_the_recorded_commands(path: Path) -> None:

    divergences = await check(load(path), SHARED)

    assert not divergences, "if no running saga depends on the old code, run 'make bundles'"
