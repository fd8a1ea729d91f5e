"""Card payments: a hold, its capture, and their undo. The tools of a pack pass their own arguments to these functions.

Every payment intent and refund carries the key of its step in its metadata, by which it is found without an id.
"""

import time
from dataclasses import dataclass
from datetime import timedelta

from stripe import PaymentIntent, Refund
from stripe.params import PaymentIntentCaptureParams, PaymentIntentCreateParams

from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.types import Frozen, Money, ProbeAnswer, Probed, StepContext, Undone
from countermand.tools.providers.stripe.amounts import from_stripe, to_stripe
from countermand.tools.providers.stripe.connection import Refused, answered, client
from countermand.tools.providers.stripe.keys import close, send_once

KEY, CAPTURE_KEY, TOOL = "countermand_key", "countermand_capture_key", "countermand_tool"
"""The metadata fields with the keys of the steps that made a hold, a refund or a capture, and with the hold's tool."""

_ABANDONED = "abandoned"

_SEARCHABLE_AFTER = timedelta(hours=1)
"""The search index can lag behind by this time; newer payments are listed. Source: https://docs.stripe.com/search."""


@dataclass(frozen=True, kw_only=True)
class Charge:
    """What to charge, and to which payment method; a saved one belongs to a customer. ``tool`` makes the charge."""

    tool: str
    amount: Money
    payment_method: str
    customer: str | None = None
    description: str = ""


class CardPayment(Frozen):
    """A payment at Stripe, and the amount held or captured."""

    payment_id: str
    status: str
    total: Money


async def authorize(call: StepContext, charge: Charge) -> CardPayment:
    """Hold an amount on a card."""
    made = await send_once(call.key, lambda key: _authorize(call, charge, key), lambda: _find(call.step_key))
    return _payment(await _still_in_effect(made))


async def find_authorization(call: StepContext, _args: object) -> Probed[CardPayment]:
    """Whether a step's hold was made, and is still held or captured."""
    made = await _find(call.step_key)
    if made is None or made.status in {"canceled", "requires_payment_method"}:
        return Probed(ProbeAnswer.NOT_LANDED)
    return Probed(ProbeAnswer.LANDED, _payment(made))


async def release(call: StepContext, charge: Charge | None, result: CardPayment | None) -> Undone:
    """Release a hold, or refund it if it was captured since. The charge is only needed without a result."""
    if charge is not None:
        amount = to_stripe(charge.amount)
        await close(call.step_key, amount, charge.amount.currency, lambda key: _authorize(call, charge, key))
    made = await (_read(result.payment_id) if result else _find(call.step_key))
    if made is None:
        return Undone(effective=False)
    if made.status == "succeeded":
        return await _refund(call, made)
    if made.status == "canceled":
        # By an earlier attempt, or by Stripe when the hold expired.
        return Undone(effective=made.cancellation_reason == _ABANDONED)
    held = made.status == "requires_capture"
    await send_once(call.key, lambda key: _cancel(made.id, key), lambda: _canceled(made.id))
    return Undone(effective=held, detail="hold released" if held else "")


async def capture(call: StepContext, payment_id: str, amount: Money | None) -> CardPayment:
    """Capture a hold, or a part of it; the rest is released."""
    made = await send_once(
        call.key, lambda key: _capture(call, payment_id, amount, key), lambda: _captured(call, payment_id)
    )
    return _payment(await _still_in_effect(made))


async def find_capture(call: StepContext, payment_id: str) -> Probed[CardPayment]:
    """Whether a step captured the payment, and it is not refunded."""
    made = await _captured(call, payment_id)
    if made is None or _is_refunded(made):
        return Probed(ProbeAnswer.NOT_LANDED)
    return Probed(ProbeAnswer.LANDED, _payment(made))


async def refund(call: StepContext, payment_id: str, amount: Money | None, result: CardPayment | None) -> Undone:
    """Refund what a step captured."""
    if result is None:
        held = await _read(payment_id)
        await close(call.step_key, held.amount, held.currency, lambda key: _capture(call, payment_id, amount, key))
    made = await _captured(call, payment_id)
    return await _refund(call, made) if made else Undone(effective=False)


async def _authorize(call: StepContext, charge: Charge, key: str) -> PaymentIntent:
    params: PaymentIntentCreateParams = {
        "amount": to_stripe(charge.amount),
        "currency": charge.amount.currency,
        "capture_method": "manual",
        "confirm": True,
        # Nobody is there to authenticate: such a card is declined.
        "error_on_requires_action": True,
        "payment_method": charge.payment_method,
        "allowed_payment_method_types": ["card"],
        "description": charge.description,
        "metadata": {KEY: call.step_key, TOOL: charge.tool},
    }
    if charge.customer is not None:
        params["customer"] = charge.customer
    return await answered(client().v1.payment_intents.create_async(params, {"idempotency_key": key}))


async def _capture(call: StepContext, payment_id: str, amount: Money | None, key: str) -> PaymentIntent:
    params: PaymentIntentCaptureParams = {"metadata": {CAPTURE_KEY: call.step_key}}
    if amount is not None:
        # Stripe takes a bare number, in the currency of the hold.
        if (currency := (await _read(payment_id)).currency) != amount.currency:
            raise ToolRefused(f"{payment_id} holds {currency.upper()}, so {amount} can't be captured from it")
        params["amount_to_capture"] = to_stripe(amount)
    return await answered(client().v1.payment_intents.capture_async(payment_id, params, {"idempotency_key": key}))


async def _cancel(payment_id: str, key: str) -> PaymentIntent:
    return await answered(
        client().v1.payment_intents.cancel_async(
            payment_id, {"cancellation_reason": _ABANDONED}, {"idempotency_key": key}
        )
    )


async def _canceled(payment_id: str) -> PaymentIntent | None:
    made = await _read(payment_id)
    return made if made.status == "canceled" else None


async def _captured(call: StepContext, payment_id: str) -> PaymentIntent | None:
    made = await _read(payment_id)
    return made if made.status == "succeeded" and metadata_of(made, CAPTURE_KEY) == call.step_key else None


async def _read(payment_id: str) -> PaymentIntent:
    return await answered(client().v1.payment_intents.retrieve_async(payment_id, {"expand": ["latest_charge"]}))


async def _find(key: str) -> PaymentIntent | None:
    """The payment intent of a step: a recent one by listing, an older one by the search, which lags behind."""
    intents = client().v1.payment_intents
    since = int(time.time() - _SEARCHABLE_AFTER.total_seconds())
    recent = await answered(intents.list_async({"created": {"gte": since}, "limit": 100}))
    async for made in recent.auto_paging_iter():
        if metadata_of(made, KEY) == key:
            return made
    quoted = key.replace("\\", "\\\\").replace("'", "\\'")
    matches = await answered(intents.search_async({"query": f"metadata['{KEY}']:'{quoted}'", "limit": 1}))
    return matches.data[0] if matches.data else None


async def _still_in_effect(made: PaymentIntent) -> PaymentIntent:
    """Check a response that may be a stored one: the step may have been undone since.

    Raises:
        ToolRefused: It was undone.
    """
    response = made.last_response
    if response is None or response.headers.get("idempotent-replayed") != "true":
        return made
    now = await _read(made.id)
    if now.status == "canceled" or _is_refunded(now):
        raise ToolRefused(f"payment {made.id} was undone")
    return now


def _is_refunded(made: PaymentIntent) -> bool:
    """Whether a payment that ``_read`` returned is fully refunded."""
    charge = made.latest_charge
    return charge is not None and not isinstance(charge, str) and charge.refunded


async def _refund(call: StepContext, made: PaymentIntent) -> Undone:
    """Refund a payment once, also if the first attempt was made more than 24 hours ago.

    Without an amount, Stripe refunds what has not been refunded yet.
    """
    refunds = client().v1.refunds

    async def find() -> str | None:
        listed = await answered(refunds.list_async({"payment_intent": made.id, "limit": 100}))
        async for existing in listed.auto_paging_iter():
            if metadata_of(existing, KEY) == call.key:
                if existing.status == "failed":
                    raise ToolRefused(
                        f"refund {existing.id} failed ({existing.failure_reason}): pay the customer another way"
                    )
                return f"refund {existing.id} {existing.status}"
        return None

    async def send(key: str) -> str:
        created = await answered(
            refunds.create_async({"payment_intent": made.id, "metadata": {KEY: call.key}}, {"idempotency_key": key})
        )
        return f"refund {created.id} {created.status}"

    try:
        return Undone(effective=True, detail=await find() or await send_once(call.key, send, find))
    except Refused as refused:
        if refused.code != "charge_already_refunded":
            raise
        return Undone(effective=False, detail="it was already refunded")


def metadata_of(made: PaymentIntent | Refund, field: str) -> str | None:
    """A field of an object's metadata."""
    return made.metadata[field] if made.metadata and field in made.metadata else None


def _payment(made: PaymentIntent) -> CardPayment:
    return CardPayment(
        payment_id=made.id,
        status=made.status,
        total=from_stripe(made.amount_received or made.amount, made.currency),
    )
