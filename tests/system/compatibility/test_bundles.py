"""The bundles of each release still replay, so users' tests survive an upgrade."""

import shutil
from pathlib import Path

import pytest

from countermand.testing.replay.run import replay_bundle
from tests.integration.compatibility.travel import AGENCY, agent_of, application


@pytest.mark.parametrize(("bundle", "undone"), [("committed", ["hotel", "flight"]), ("rolled-back", ["bus"])])
def test_a_bundle_makes_its_calls_and_its_undos(release: Path, tmp_path: Path, bundle: str, undone: list[str]) -> None:
    AGENCY.reset({})
    # A first replay adds the changes of the state to its bundle.
    path = Path(shutil.copy(release / "bundles" / f"{bundle}.json", tmp_path))

    # With ``state``, a saga that commits is revoked.
    replay_bundle(agent_of(application()), path, state=lambda: sorted(AGENCY.bookings.values()))

    assert [cancellation.item for cancellation in AGENCY.cancellations] == undone
    assert AGENCY.bookings == {}
