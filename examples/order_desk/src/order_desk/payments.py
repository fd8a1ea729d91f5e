"""Payment tools: authorize, capture, void and refund."""

from pydantic import Field

from countermand import Cost, Execution, Frozen, Guarantees, Money, Monitoring, Probed, StepContext, Undone, compensable
from countermand.tools import EffectStatus, ListedEffect, derive_key
from order_desk import client
from order_desk.fields import Identifier
from order_desk.inventory import find_quote, quote_total
from order_desk.world.models import payments as wire
from order_desk.world.models.common import Page, UndoResult


class AuthorizePayment(Frozen):
    """Authorize the quote's total on the customer's card."""

    quote_id: Identifier = Field(description="The quote's id; its total is the authorized amount.")
    card_token: Identifier = Field(default="tok_visa", description="Token of the customer's card at the provider.")


class Payment(Frozen):
    """A payment at the provider."""

    payment_id: Identifier
    status: str
    total: Money


class CapturePayment(Frozen):
    """Capture an authorized payment."""

    payment_id: Identifier = Field(description="The payment's id, as returned by authorize_payment.")


async def void_or_refund_payment(call: StepContext, _args: AuthorizePayment, _result: Payment | None) -> Undone:
    """Void the authorization, or refund the payment if it has been captured since."""
    try:
        voided = await client.undo("payments.void", call, UndoResult[wire.Payment])
        if voided.outcome == "done":
            return client.as_undone(voided, "hold released")
    except client.Refused as refused:
        if refused.code != "payment_captured":
            raise
    # Also needed if there was nothing to void: it reports the refund of an earlier attempt whose response was lost.
    return _refunded(
        await client.undo("payments.refund", call, UndoResult[wire.RefundAnswer], key=derive_key(call.key, "refund"))
    )


async def _find_payment(call: StepContext, _args: AuthorizePayment) -> Probed[Payment]:
    return await client.probe("payments.authorize", call, wire.Payment, _payment)


async def _list_authorizations() -> list[ListedEffect]:
    """Authorizations; one that was captured is listed as passed on to the capture until it is refunded."""
    return [
        ListedEffect(
            key=made.key,
            kind="payment",
            id=made.id,
            amount=made.amount,
            currency=made.currency,
            status=EffectStatus.IN_EFFECT if made.status == "authorized" else EffectStatus.PASSED_ON,
            args={"quote_id": made.reference, "card_token": made.token},
        )
        for made in await client.read_all("payments.list_payments", Page[wire.Payment])
        if made.status == "authorized" or made.amount_captured > made.amount_refunded
    ]


@compensable(
    undo=void_or_refund_payment,
    probe=_find_payment,
    guarantees=Guarantees(idempotent=True, rejects_late_calls=True),
    cost=Cost(quote_total, purchase="quote_id"),
    alternatives=["card_token"],
    execution=Execution(independent_undo=True),
    monitoring=Monitoring(list_effects=_list_authorizations, money="hold"),
)
async def authorize_payment(call: StepContext, args: AuthorizePayment) -> Payment:
    """Authorize a quote's total on the customer's card. The card is not charged yet."""
    quote = await find_quote(args.quote_id)
    request = wire.Authorize(
        amount=quote.total.amount,
        currency=quote.total.currency,
        token=args.card_token,
        reference=quote.quote_id,
        # The provider refuses a second payment for the same quote and order, whatever the team's limits allow.
        order=call.saga_id,
    )
    return _payment(await client.forward("payments.authorize", call, wire.Payment, request))


async def refund_payment(call: StepContext, _args: CapturePayment, _result: Payment | None) -> Undone:
    """Refund the captured amount."""
    return _refunded(await client.undo("payments.refund", call, UndoResult[wire.RefundAnswer]))


async def _find_capture(call: StepContext, _args: CapturePayment) -> Probed[Payment]:
    return await client.probe("payments.capture", call, wire.Payment, _payment)


async def _list_captures() -> list[ListedEffect]:
    """Captured payments that are not fully refunded, by the capture's key."""
    return [
        ListedEffect(
            key=made.capture_key,
            kind="capture",
            id=made.id,
            amount=made.amount_captured - made.amount_refunded,
            currency=made.currency,
            args={"payment_id": made.id},
        )
        for made in await client.read_all("payments.list_payments", Page[wire.Payment])
        if made.capture_key is not None and made.amount_captured > made.amount_refunded
    ]


@compensable(
    undo=refund_payment,
    probe=_find_capture,
    guarantees=Guarantees(idempotent=True, rejects_late_calls=True),
    cost="free",
    monitoring=Monitoring(list_effects=_list_captures, money="capture"),
)
async def capture_payment(call: StepContext, args: CapturePayment) -> Payment:
    """Capture a payment that authorize_payment authorized. This charges the card."""
    request = wire.Capture(payment_id=args.payment_id)
    return _payment(await client.forward("payments.capture", call, wire.Payment, request))


def _payment(made: wire.Payment) -> Payment:
    amount = made.amount_captured or made.amount
    return Payment(payment_id=made.id, status=made.status, total=Money(amount=amount, currency=made.currency))


def _refunded(refund: UndoResult[wire.RefundAnswer]) -> Undone:
    return client.as_undone(refund, f"refund {refund.result.id} {refund.result.status}" if refund.result else "")
