"""What a person sees before approving a call."""

import io
from datetime import UTC, datetime

from rich.console import Console

from countermand.cli.commands.chat.display import describe
from countermand.saga.model.reports import ApprovalRequest


def test_a_script_is_shown_with_its_lines() -> None:
    shown = io.StringIO()
    request = ApprovalRequest(
        id="chat/t1:1",
        tool="run_script",
        agent="order",
        args={"language": "python", "source": "for n in [1]:\n    print(n)"},
        digest="",
        rule="approval.always",
        cost=None,
        undo="nothing to undo",
        expires=datetime.now(UTC),
    )

    describe(Console(file=shown), request)

    assert "source:\n    for n in [1]:\n        print(n)\n" in shown.getvalue()
