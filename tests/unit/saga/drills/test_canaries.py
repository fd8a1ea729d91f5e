"""A canary is checked when its tool is declared, so that a drill can't fail because of a typing error."""

import pytest

from countermand.saga.drills.plan import drill_of
from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.plan import PlannedStep
from countermand.saga.model.tool import Canary
from countermand.saga.model.types import ProbeAnswer, Probed, SagaOptions, StepContext
from countermand.tools.decorator import compensable, irreversible
from countermand.tools.options import Guarantees, Monitoring
from order_desk.dns import register_domain_route
from order_desk.inventory import Reservation, ReserveStock, quote_order, release_stock, reserve_stock


async def _unknown(_call: StepContext, _args: ReserveStock) -> Probed[Reservation]:
    return Probed(ProbeAnswer.UNKNOWN)


async def set_aside(call: StepContext, args: ReserveStock) -> Reservation:
    """Reserve machines."""
    return await reserve_stock.forward(call, args)


@pytest.mark.parametrize(
    ("canary", "message"),
    [
        ({}, "quote_id: Field required"),
        ({"quote_id": "not an id!"}, "quote_id: String should match pattern"),
        ({"quote_id": (quote_order, "quote")}, "takes 'quote' from step 1, which has no such result"),
        ({"quote_id": (reserve_stock, "plan"), "quantity": 3}, "quantity: Extra inputs are not permitted"),
    ],
)
def test_a_canary_that_cannot_be_called_is_rejected(canary: Canary, message: str) -> None:
    declare = compensable(
        undo=release_stock,
        probe=_unknown,
        guarantees=Guarantees(idempotent=True, rejects_late_calls=True),
        cost="free",
        monitoring=Monitoring(canary=canary),
    )

    with pytest.raises(ToolDeclarationError, match="tool 'set_aside': its canary can't be called: .*" + message):
        declare(set_aside)


def test_a_tool_that_cannot_be_undone_has_no_canary() -> None:
    declare = irreversible(
        probe=_unknown,
        guarantees=Guarantees(idempotent=True),
        cost="free",
        monitoring=Monitoring(canary={"quote_id": "q"}),
    )

    with pytest.raises(ToolDeclarationError, match="'set_aside' can't be undone, so no drill may call it"):
        declare(set_aside)


def test_a_drill_makes_each_call_once_in_the_order_of_need() -> None:
    steps = drill_of(register_domain_route, SagaOptions()).steps

    assert [step.tool for step in steps if isinstance(step, PlannedStep)] == [
        "quote_order", "provision_cluster", "create_load_balancer", "register_domain_route"
    ]  # fmt: skip
