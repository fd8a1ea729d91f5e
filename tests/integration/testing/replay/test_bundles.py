"""The golden bundles replay unchanged with the current code, arguments and order included."""

import base64
import re
from pathlib import Path

import pytest

from countermand.testing.replay.bundle import load
from countermand.testing.replay.check import check
from tests.integration.testing.replay.long_sagas import LONG_SAGAS, TOOLS
from tests.integration.testing.replay.make_bundles import ENDINGS, FOLDER
from tests.support.toolset import SHARED

BUNDLES = sorted(FOLDER.glob("*.json"))


def test_every_kind_of_ending_has_a_bundle() -> None:
    assert {path.stem for path in BUNDLES} == {*ENDINGS, *LONG_SAGAS}


@pytest.mark.parametrize("path", BUNDLES, ids=lambda path: path.stem)
async def test_the_current_code_issues_the_recorded_commands(path: Path) -> None:
    divergences = await check(load(path), TOOLS if path.stem in LONG_SAGAS else SHARED)

    assert not divergences, "if no running saga depends on the old code, delete the bundle and run 'make bundles'"


@pytest.mark.parametrize("path", BUNDLES, ids=lambda path: path.stem)
def test_a_bundle_names_no_machine_and_no_path(path: Path) -> None:
    text = path.read_bytes()
    payloads = map(base64.b64decode, re.findall(rb'"data":"([^"]*)"', text))

    assert not re.findall(rb"\b\d+@[\w-]+|/(?:home|Users|root|tmp|usr|work)/\S{1,40}", b" ".join([text, *payloads]))
