"""The reasons in a batch's summary."""

from countermand.agents.batch.failures import FailureGroup
from countermand.cli.commands.batch.progress import failure_lines
from countermand.saga.model.reports import CauseKind


def test_a_refusal_in_json_is_shown_by_its_message() -> None:
    message = 'order: {"status":"error","message":"No caviar left","customer_id":"bob"}'

    shown = failure_lines([FailureGroup(tool="order", kind=CauseKind.REFUSED, lines=1, message=message)])

    assert shown == ["  1 line failed at order: No caviar left"]
