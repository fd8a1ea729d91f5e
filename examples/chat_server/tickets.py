"""The agent's tools. The customer is the signed-in user, so the model can't choose whose card is charged."""

import box_office

from countermand import Guarantees, StepContext, ToolRefused, compensable

KEYED = Guarantees(idempotent=True, rejects_late_calls=True)


def customer_of(call: StepContext) -> str:
    if call.principal.user is None:
        raise ToolRefused("no customer is signed in")
    return call.principal.user


def release_seat(call_key: str) -> None:
    box_office.release(call_key)


@compensable(undo=release_seat, refusals=(box_office.SeatTaken,), alternatives=["seat"], guarantees=KEYED)
def hold_seat(seat: str, call: StepContext) -> dict[str, int]:
    """Hold a seat, such as A1, and return its price."""
    box_office.hold(call.key, customer_of(call), seat)
    return {"cents": box_office.PRICE_CENTS}


def refund_card(call_key: str) -> None:
    box_office.refund(call_key)


@compensable(undo=refund_card, approval="always", guarantees=KEYED)
def charge_card(seat: str, call: StepContext) -> str:
    """Charge the customer's card for a seat that is held."""
    box_office.charge(call.key, customer_of(call), box_office.PRICE_CENTS)
    return f"{seat} is paid"
