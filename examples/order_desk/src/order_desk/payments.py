"""Payment tools: authorize, capture, void and refund."""

from typing import Annotated

from langchain_core.tools import tool
from pydantic import Field

from countermand import (
    Call,
    FrozenModel,
    Money,
    ProbeResult,
    StepContext,
    UndoResult,
    compensable,
)
from countermand.tools import EffectStatus, ListedEffect, derive_key
from order_desk import client
from order_desk.fields import Identifier, Price
from order_desk.inventory import find_quote, quote_total
from order_desk.world.models import payments as wire
from order_desk.world.models.common import Page, UndoResponse


# LangChain ignores an unknown argument unless the schema forbids it. A misspelled card would charge the default one.
class AuthorizePayment(FrozenModel):
    """Authorize the quote's total on the customer's card."""

    quote_id: Identifier = Field(description="The quote's id; its total is the authorized amount.")
    card_token: Identifier = Field(default="tok_visa", description="Token of the customer's card at the provider.")


class Payment(FrozenModel):
    """A payment at the provider."""

    payment_id: Identifier
    status: str
    total: Price


async def void_or_refund_payment(call: Call) -> UndoResult:
    """Void the authorization, or refund the payment if it has been captured since."""
    try:
        voided = await client.undo("payments.void", UndoResponse[wire.Payment], call.key, call.undo_key)
        if voided.outcome == "done":
            return client.as_undone(voided, "hold released")
    except client.Refused as refused:
        if refused.code != "payment_captured":
            raise
    # Also needed if there was nothing to void: it reports the refund of an earlier attempt whose response was lost.
    return _refunded(
        await client.undo(
            "payments.refund", UndoResponse[wire.RefundAnswer], call.key, derive_key(call.undo_key, "refund")
        )
    )


async def _find_payment(call: Call) -> ProbeResult[Payment]:
    return await client.probe("payments.authorize", call.key, wire.Payment, _payment)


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
    undo_by="fenced_key",
    success=client.has_answered,
    probe=_find_payment,
    probe_by="key",
    price=lambda call: quote_total(call.args["quote_id"]),
    purchase="quote_id",
    alternatives=["card_token"],
    timeout=client.ATTEMPT_TIMEOUT,
    independent_undo=True,
    list_effects=_list_authorizations,
    summary="hold on your card",
    money="hold",
    ids={"quote_id": "quote", "payment_id": "payment"},
)
@tool(args_schema=AuthorizePayment)
async def authorize_payment(quote_id: str, card_token: str, idempotency_key: str, call: StepContext) -> Payment:
    """Authorize a quote's total on the customer's card. The card is not charged yet."""
    quote = await find_quote(quote_id)
    request = wire.Authorize(
        amount=quote.total.amount,
        currency=quote.total.currency,
        token=card_token,
        reference=quote.quote_id,
        # The provider refuses a second payment for the same quote and order, whatever the policy's limits allow.
        order=call.saga_id,
    )
    account = client.account_of(call)
    made = await client.execute("payments.authorize", wire.Payment, request, key=idempotency_key, account=account)
    return _payment(made)


async def refund_payment(call: Call) -> UndoResult:
    """Refund the captured amount."""
    return _refunded(await client.undo("payments.refund", UndoResponse[wire.RefundAnswer], call.key, call.undo_key))


async def _find_capture(call: Call) -> ProbeResult[Payment]:
    return await client.probe("payments.capture", call.key, wire.Payment, _payment)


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
    undo_by="fenced_key",
    success=client.has_answered,
    probe=_find_capture,
    probe_by="key",
    price="free",
    timeout=client.ATTEMPT_TIMEOUT,
    list_effects=_list_captures,
    summary="payment",
    money="capture",
    ids={"payment_id": "payment"},
)
@tool
async def capture_payment(
    payment_id: Annotated[Identifier, Field(description="The payment's id, as returned by authorize_payment.")],
    idempotency_key: str,
    call: StepContext,
) -> Payment:
    """Capture a payment that authorize_payment authorized. This charges the card."""
    request = wire.Capture(payment_id=payment_id)
    account = client.account_of(call)
    made = await client.execute("payments.capture", wire.Payment, request, key=idempotency_key, account=account)
    return _payment(made)


def _payment(made: wire.Payment) -> Payment:
    amount = made.amount_captured or made.amount
    return Payment(payment_id=made.id, status=made.status, total=Money(amount=amount, currency=made.currency))


def _refunded(refund: UndoResponse[wire.RefundAnswer]) -> UndoResult:
    return client.as_undone(refund, f"refund {refund.result.id} {refund.result.status}" if refund.result else "")
