"""The recorded tests of each release still pass, so users' tests survive an upgrade."""

import shutil
from pathlib import Path

import pytest

from countermand.testing.replay.run import replay_bundle
from tests.integration.compatibility.agency import AGENCY, Agency
from tests.integration.compatibility.recorded_tests import run_recorded_tests
from tests.integration.compatibility.travel import agent_of, application


@pytest.mark.parametrize(("bundle", "undone"), [("committed", ["hotel", "flight"]), ("rolled-back", ["bus"])])
def test_a_bundle_makes_its_calls_and_its_undos(release: Path, tmp_path: Path, bundle: str, undone: list[str]) -> None:
    AGENCY.become(Agency())
    path = Path(shutil.copy(release / "bundles" / f"{bundle}.json", tmp_path))

    # With ``state``, a saga that commits is revoked.
    replay_bundle(agent_of(application()), path, state=AGENCY.in_effect)

    assert [cancellation.item for cancellation in AGENCY.cancellations] == undone
    assert AGENCY.in_effect() == []


def test_the_generated_tests_pass_and_change_no_bundle(release: Path, tmp_path: Path) -> None:
    shutil.copytree(release / "bundles", tmp_path, dirs_exist_ok=True)

    run_recorded_tests(tmp_path)

    for bundle in (release / "bundles").glob("*.json"):
        assert (tmp_path / bundle.name).read_bytes() == bundle.read_bytes()
