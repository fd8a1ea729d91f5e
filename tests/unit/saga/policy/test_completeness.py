"""A turn that is stopped after its pivot commits only if its policy shows that nothing is missing."""

import pytest

from countermand import Policy, StepContext
from countermand.saga.execution.step import Step
from countermand.saga.model.tool import Declared
from countermand.saga.policy.limits import irreversible_steps_if_whole
from order_desk.dns import register_domain_route as route
from order_desk.inventory import reserve_stock as reserve
from order_desk.mail import send_confirmation as mail
from order_desk.payments import authorize_payment as pay


@pytest.mark.parametrize(
    ("calls", "expected"),
    [
        ((reserve, pay, mail), 1),
        ((reserve, pay, pay, mail), 1),
        ((reserve, pay, mail, reserve, pay, mail), 2),
        ((), None),
        ((reserve, mail), None),
        ((reserve, reserve, pay, pay, mail), None),
        ((reserve, pay, mail, reserve, mail), None),
        ((reserve, pay, mail, route), None),
    ],
)
def test_a_task_is_whole_if_each_begun_group_has_just_ended(calls: tuple[Declared, ...], expected: int | None) -> None:
    steps = [
        Step(tool=tool.declaration, call=StepContext(saga_id="s", step_no=1, key="s:1"), args={}) for tool in calls
    ]

    assert irreversible_steps_if_whole(Policy(all_or_none=((reserve.name, pay.name, mail.name),)), steps) == expected
    assert irreversible_steps_if_whole(Policy(), steps) is None
