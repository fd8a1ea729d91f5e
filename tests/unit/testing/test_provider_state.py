"""How a change of the providers' state is written into a bundle."""

from pydantic import JsonValue

from countermand.agents.langgraph.transaction.run_recorder import for_recording
from countermand.testing.provider_state import changes_between, without_shared_parts


def test_unchanged_rows_are_left_out_and_a_changed_secret_keeps_its_label() -> None:
    before: JsonValue = {"rows": {"1": {"seats": 9}, "2": {"name": "DB_PASSWORD", "value": "old-hunter2"}}}
    after: JsonValue = {"rows": {"1": {"seats": 9}, "2": {"name": "DB_PASSWORD", "value": "new-hunter2"}, "3": {}}}

    old = without_shared_parts(before, after)
    new = without_shared_parts(after, before)

    assert "seats" not in str([old, new])
    assert [*changes_between(for_recording(old), for_recording(new))] == ["state.rows: added={}, key=3"]
