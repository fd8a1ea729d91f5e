"""The agent's tools. The customer is the signed-in user, so the model can't choose whose card is charged."""

import box_office

from countermand import Call, StepContext, ToolRefused, compensable


def customer_of(call: StepContext) -> str:
    if call.principal.user is None:
        raise ToolRefused("no customer is signed in")
    return call.principal.user


def release_seat(call: Call) -> None:
    box_office.release(call.key)


@compensable(
    undo=release_seat,
    undo_by="fenced_key",
    refusals=(box_office.SeatTaken,),
    alternatives=["seat"],
    idempotent=True,
    summary="hold on seat {seat}",
)
def hold_seat(seat: str, call: StepContext) -> dict[str, int]:
    """Hold a seat, such as A1, and return its price."""
    box_office.hold(call.key, customer_of(call), seat)
    return {"cents": box_office.PRICE_CENTS}


def refund_card(call: Call) -> None:
    box_office.refund(call.key)


@compensable(
    undo=refund_card,
    undo_by="fenced_key",
    approval="always",
    idempotent=True,
    refusals=(),
    summary="charge for seat {seat}",
)
def charge_card(seat: str, call: StepContext) -> str:
    """Charge the customer's card for a seat that is held."""
    box_office.charge(call.key, customer_of(call), box_office.PRICE_CENTS)
    return f"{seat} is paid"
