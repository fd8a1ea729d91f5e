"""Checks a card hold and its capture on your Stripe test account: see against_test_mode.md."""

from countermand import Countermand
from countermand.testing import check
from countermand.tools.providers.stripe import TOOLS, capture_card_payment, hold_card_payment

sagas = Countermand(TOOLS, name="check")


def pay() -> None:
    with sagas.transaction():
        amount = {"amount": 1000, "currency": "usd"}
        held = hold_card_payment.invoke({"amount": amount, "payment_method": "pm_card_visa"})
        capture_card_payment.invoke({"payment_id": held.payment_id})


if __name__ == "__main__":
    print(check(sagas, pay))
