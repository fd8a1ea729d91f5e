"""What the page shows to a customer, and what only to staff."""

from datetime import UTC, datetime

import pytest

from countermand import SagaReport, SagaState, Toolset
from countermand.saga.model.reports import ApprovalRequest
from countermand.servers.web.views import SagaView, step_views


@pytest.mark.parametrize("is_staff", [False, True])
def test_only_staff_see_the_values_that_an_approval_would_overwrite(*, is_staff: bool) -> None:
    request = ApprovalRequest(
        id="chat/t1:1",
        tool="take_room",
        agent=None,
        args={"room": 7},
        current={"guest": "Bob Miller"},
        digest="",
        rule="always",
        cost=None,
        undo="",
        expires=datetime.now(UTC),
    )
    report = SagaReport(id="chat/t1", state=SagaState.OPEN, approvals=(request,))
    view = SagaView(id=report.id, state=report.state, running=True, steps=step_views(Toolset(), [], report, {}))

    assert ("Bob Miller" in str(view.shown(with_errors=is_staff))) == is_staff
