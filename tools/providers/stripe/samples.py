"""Prepared calls for ``countermand tool check --sample``: each creates what the checked tool acts on."""

import uuid

from countermand.saga.model.money import Money
from countermand.saga.model.types import StepContext
from countermand.tools.providers.stripe.tools import CaptureCardPayment, HoldCardPayment, hold_card_payment


async def held_payment() -> CaptureCardPayment:
    """A payment of 10 US dollars on Stripe's test card, to capture."""
    saga_id = f"sample-{uuid.uuid4().hex[:12]}"
    args = HoldCardPayment(amount=Money(amount=1000, currency="usd"), payment_method="pm_card_visa")
    held = await hold_card_payment.declaration.forward(
        StepContext(saga_id=saga_id, step_no=1, key=f"{saga_id}:1"), args
    )
    return CaptureCardPayment(payment_id=held.payment_id)
