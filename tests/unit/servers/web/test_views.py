"""What the page shows to a customer, and what only to staff."""

from datetime import UTC, datetime

import pytest

from countermand import SagaReport, SagaState, Toolset
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.reports import ApprovalRequest
from countermand.saga.model.types import CallOutcome, JsonObject, StepContext
from countermand.servers.web.views import ReferencedObjectView, SagaView, empty_report, step_views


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


@pytest.mark.parametrize("is_staff", [False, True])
def test_only_staff_see_results(*, is_staff: bool) -> None:
    result: JsonObject = {"result": ["Room 7 is yours.", {"previous_guest": "Bob Miller"}]}
    call = StepContext(saga_id="chat/t1", step_no=1, key="1")
    recorded = RecordedStep(
        tool="take_room", call=call, args={"room": 7}, result=result, outcome=CallOutcome.DONE, stray_attempt=False
    )
    (step,) = step_views(Toolset(), [recorded], empty_report("chat/t1"), {})
    step = step.model_copy(update={"subjects": (ReferencedObjectView(tool="take_room", result=result),)})
    view = SagaView(id=call.saga_id, state=SagaState.OPEN, running=True, steps=(step,))

    assert str(view.shown(with_errors=is_staff)).count("Bob Miller") == (3 if is_staff else 0)


@pytest.mark.parametrize(("tool", "is_shown"), [("interrupt", True), ("pay", False)])
def test_a_customer_reads_a_token_only_in_a_question_to_them(tool: str, *, is_shown: bool) -> None:
    request = ApprovalRequest(
        id="chat/t1:1",
        tool=tool,
        agent=None,
        args={"question": "Please confirm at https://bank.example/3ds?token=a81f3c"},
        digest="",
        rule="interrupt",
        cost=None,
        undo="",
        expires=datetime.now(UTC),
    )
    report = SagaReport(id="chat/t1", state=SagaState.OPEN, approvals=(request,))
    view = SagaView(id=report.id, state=report.state, running=True, steps=step_views(Toolset(), [], report, {}))

    assert ("a81f3c" in str(view.shown(with_errors=False))) == is_shown
