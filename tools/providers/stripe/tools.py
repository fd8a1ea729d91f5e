"""The tools of the Stripe pack."""

from datetime import timedelta
from functools import partial
from typing import Annotated

from pydantic import Field, StringConstraints

from countermand.saga.model.options import Cost, Execution, Guarantees, Monitoring
from countermand.saga.model.pending import Failed, Pending
from countermand.saga.model.policy import Money
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import Frozen, StepContext, Undone
from countermand.tools.decorator import compensable
from countermand.tools.providers.stripe import payments
from countermand.tools.providers.stripe.effects import list_captures, list_holds
from countermand.tools.providers.stripe.payments import CardPayment, Charge

PaymentId = Annotated[str, StringConstraints(pattern=r"^pi_[A-Za-z0-9_]+$", max_length=255)]
PaymentMethod = Annotated[str, StringConstraints(pattern=r"^pm_[A-Za-z0-9_]+$", max_length=255)]
CustomerId = Annotated[str, StringConstraints(pattern=r"^cus_[A-Za-z0-9_]+$", max_length=255)]

BANK_TIMEOUT = timedelta(seconds=30)
"""The timeout of a call that waits for the card's bank."""


class HoldCardPayment(Frozen):
    """Hold an amount on a customer's card."""

    amount: Money = Field(description="The amount to hold, in minor units.")
    payment_method: PaymentMethod = Field(description="Stripe's id of the customer's payment method.")
    customer: CustomerId | None = Field(default=None, description="Stripe's id of the customer, for a saved method.")
    description: str = Field(default="", max_length=500, description="What the customer pays for.")


class CaptureCardPayment(Frozen):
    """Capture a held payment."""

    payment_id: PaymentId = Field(description="The payment's id, as returned by hold_card_payment.")
    amount: Money | None = Field(default=None, description="A part of the held amount; the rest is released.")


async def release_card_payment(
    call: StepContext, args: HoldCardPayment, result: CardPayment | None
) -> Undone | Pending:
    """Release the hold, or refund the payment if it was captured since."""
    return await payments.release(call, None if result else _charge(args), result)


async def _amount(args: HoldCardPayment) -> Money:
    return args.amount


@compensable(
    undo=release_card_payment,
    probe=payments.find_authorization,
    guarantees=Guarantees(idempotent=True, rejects_late_calls=True),
    cost=Cost(_amount),
    execution=Execution(timeout=BANK_TIMEOUT, independent_undo=True, provider="stripe"),
    monitoring=Monitoring(list_effects=partial(list_holds, "hold_card_payment"), money="hold"),
)
async def hold_card_payment(call: StepContext, args: HoldCardPayment) -> CardPayment | Pending:
    """Hold an amount on a customer's card, for up to 7 days. The card is not charged yet."""
    return await payments.authorize(call, _charge(args))


async def refund_card_payment(
    call: StepContext, args: CaptureCardPayment, result: CardPayment | None
) -> Undone | Pending:
    """Refund the captured amount."""
    return await payments.refund(call, args.payment_id, args.amount, result)


async def _find_capture(call: StepContext, args: CaptureCardPayment) -> CardPayment | Pending | Failed | None:
    return await payments.find_capture(call, args.payment_id)


@compensable(
    undo=refund_card_payment,
    probe=_find_capture,
    guarantees=Guarantees(idempotent=True, rejects_late_calls=True),
    cost="free",
    execution=Execution(timeout=BANK_TIMEOUT, provider="stripe"),
    monitoring=Monitoring(list_effects=list_captures, money="capture"),
)
async def capture_card_payment(call: StepContext, args: CaptureCardPayment) -> CardPayment | Pending:
    """Capture a payment that hold_card_payment holds. This charges the card."""
    return await payments.capture(call, args.payment_id, args.amount)


def _charge(args: HoldCardPayment) -> Charge:
    return Charge(
        tool="hold_card_payment",
        amount=args.amount,
        payment_method=args.payment_method,
        customer=args.customer,
        description=args.description,
    )


TOOLS = Toolset(hold_card_payment, capture_card_payment)
