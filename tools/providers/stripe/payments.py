"""Card payments: a hold, its capture, and their undo. The tools of a pack pass their own arguments to these functions.

Every payment intent and refund carries the key of its step in its metadata, by which it is found without an id.
"""

import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import timedelta

from stripe import Charge as StripeCharge
from stripe import PaymentIntent, Refund
from stripe.params import PaymentIntentCaptureParams, PaymentIntentCreateParams

from countermand.saga.model.errors import ToolRefused, ToolUnavailable
from countermand.saga.model.options import EffectStatus, ListedEffect
from countermand.saga.model.pending import Failed, Pending
from countermand.saga.model.policy import Money
from countermand.saga.model.types import Frozen, StepContext, Undone
from countermand.saga.recovery.namespace import RETENTION_AT_LEAST
from countermand.tools.providers.stripe.connection import (
    CAPTURE_KEY,
    KEY,
    TOOL,
    Refused,
    answered,
    client,
    close,
    current_account,
    from_stripe,
    metadata_of,
    send_once,
    to_stripe,
)

_ABANDONED, _WRONG_STATE = "abandoned", "payment_intent_unexpected_state"
_HELD, _CAPTURED = ("requires_capture", "succeeded"), ("processing", "succeeded")

_PROCESSED_WITHIN = timedelta(days=3)

_SEARCHABLE_AFTER = timedelta(hours=1)
"""The search index can lag behind by this time; newer payments are listed. Source: https://docs.stripe.com/search."""

_SETTLES_WITHIN = timedelta(days=30)

_REFUNDS_FAIL_WITHIN = timedelta(days=67)
"""30 days to settle, 30 for a bank to return the money, and a week until the next comparison."""


@dataclass(frozen=True, kw_only=True)
class Charge:
    """What to charge, and to which payment method.

    Attributes:
        tool: The name of the tool that makes the charge.
        amount: The amount to hold.
        payment_method: Stripe's id of the payment method.
        customer: Stripe's id of the customer, for a saved method.
        description: What the customer pays for.
    """

    tool: str
    amount: Money
    payment_method: str
    customer: str | None = None
    description: str = ""


class CardPayment(Frozen):
    """A payment at Stripe.

    Attributes:
        payment_id: The id of its payment intent.
        status: Its status at Stripe.
        total: The amount held or captured.
    """

    payment_id: str
    status: str
    total: Money


async def authorize(call: StepContext, charge: Charge) -> CardPayment | Pending:
    """Hold an amount on a card. It is pending while the customer answers the bank's challenge."""
    intent = await send_once(call.key, lambda key: _authorize(call, charge, key), lambda: _find(call))
    return _accepted(_outcome(await _still_in_effect(intent), *_HELD))


async def find_authorization(call: StepContext) -> CardPayment | Pending | Failed | None:
    """Probe a step's hold. Return None if it is missing, refunded, or captured by a step of the same saga."""
    intent = await _find(call)
    if intent is None or (metadata_of(intent, CAPTURE_KEY) or "").startswith(f"{call.saga_id}:{call.execution}:"):
        return None
    return None if intent.status == "succeeded" and _is_refunded(await _read(intent.id)) else _outcome(intent, *_HELD)


async def release(call: StepContext, charge: Charge | None, result: CardPayment | None) -> Undone | Pending:
    """Release a hold, or refund it if it was captured since. The charge is only needed without a result."""
    if charge is not None and not (call.reference or call.undo_reference):
        amount = to_stripe(charge.amount)
        await close(call.step_key, amount, charge.amount.currency, lambda key: _authorize(call, charge, key))
    intent = await (_read(result.payment_id) if result else _find(call))
    if intent is None:
        return Undone(effective=False)
    if intent.status in _CAPTURED:
        return await _pay_back(call, intent)
    if intent.status == "canceled":
        # By an earlier attempt, or by Stripe when the hold expired.
        return Undone(effective=intent.cancellation_reason == _ABANDONED)
    # Use a separate key during a challenge: if the challenge ends first, Stripe replays this cancel's refusal.
    key = f"{call.key}:challenge" if intent.status == "requires_action" else call.key
    try:
        await send_once(key, lambda key: _cancel(intent.id, key), lambda: _canceled(intent.id))
    except Refused as refused:
        if refused.code != _WRONG_STATE:
            raise
        raise ToolUnavailable(f"payment {intent.id} changed while it was being canceled") from None
    held = intent.status == "requires_capture"
    return Undone(effective=held, detail="hold released" if held else "")


async def capture(call: StepContext, payment_id: str, amount: Money | None) -> CardPayment | Pending:
    """Capture a hold, or a part of it; the rest is released."""
    try:
        intent = await send_once(
            call.key, lambda key: _capture(call, payment_id, amount, key), lambda: _captured(call, payment_id)
        )
    except Refused as refused:
        if refused.code == _WRONG_STATE and (await _read(payment_id)).cancellation_reason in {"automatic", "expired"}:
            raise ToolRefused(f"the authorization of {payment_id} has expired: hold the amount again") from None
        raise
    return _accepted(_outcome(await _still_in_effect(intent), "succeeded"))


async def find_capture(call: StepContext, payment_id: str) -> CardPayment | Pending | Failed | None:
    """Probe a step's capture. Return None if it is missing or fully refunded."""
    intent = await (_read(payment_id) if call.reference else _captured(call, payment_id))
    if intent is None or _is_refunded(intent):
        return None
    return (
        Failed(reason="Stripe: the capture failed")
        if intent.status == "requires_capture"
        else _outcome(intent, "succeeded")
    )


async def refund(
    call: StepContext, payment_id: str, amount: Money | None, result: CardPayment | None
) -> Undone | Pending:
    """Refund what a step captured."""
    if result is None and not (call.reference or call.undo_reference):
        held = await _read(payment_id)
        await close(call.step_key, held.amount, held.currency, lambda key: _capture(call, payment_id, amount, key))
    intent = await _captured(call, payment_id)
    return await _pay_back(call, intent) if intent else Undone(effective=False)


async def _pay_back(call: StepContext, intent: PaymentIntent) -> Undone | Pending:
    """Refund a payment, or return ``Pending`` while it is processing and can be neither canceled nor refunded."""
    return _processing(intent) if intent.status == "processing" else await refund_once(call, intent.id)


async def _authorize(call: StepContext, charge: Charge, key: str) -> PaymentIntent:
    params: PaymentIntentCreateParams = {
        "amount": to_stripe(charge.amount),
        "currency": charge.amount.currency,
        "capture_method": "manual",
        "confirm": True,
        "payment_method": charge.payment_method,
        "allowed_payment_method_types": ["card"],
        "description": charge.description,
        "metadata": {KEY: call.step_key, TOOL: charge.tool},
    }
    if return_url := current_account().return_url:
        params["return_url"] = return_url
    else:
        params["error_on_requires_action"] = True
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
    intent = await _read(payment_id)
    return intent if intent.status == "canceled" else None


async def _captured(call: StepContext, payment_id: str) -> PaymentIntent | None:
    intent = await _read(payment_id)
    return intent if intent.status in _CAPTURED and metadata_of(intent, CAPTURE_KEY) == call.step_key else None


async def _read(payment_id: str) -> PaymentIntent:
    return await answered(client().v1.payment_intents.retrieve_async(payment_id, {"expand": ["latest_charge"]}))


async def _find(call: StepContext) -> PaymentIntent | None:
    """The payment intent of a step: a recent one by listing, an older one by the search, which lags behind."""
    if call.reference:
        return await _read(call.reference.partition("/")[0])
    intents, key = client().v1.payment_intents, call.step_key
    since = int(time.time() - _SEARCHABLE_AFTER.total_seconds())
    recent = await answered(intents.list_async({"created": {"gte": since}, "limit": 100}))
    async for intent in recent.auto_paging_iter():
        if metadata_of(intent, KEY) == key:
            return intent
    quoted = key.replace("\\", "\\\\").replace("'", "\\'")
    matches = await answered(intents.search_async({"query": f"metadata['{KEY}']:'{quoted}'", "limit": 1}))
    return matches.data[0] if matches.data else None


async def _still_in_effect(intent: PaymentIntent) -> PaymentIntent:
    """Return the payment, read again if Stripe replayed a stored response: the step may have been undone since.

    Raises:
        ToolRefused: It was undone.
    """
    response = intent.last_response
    if response is None or response.headers.get("idempotent-replayed") != "true":
        return intent
    now = await _read(intent.id)
    if now.status == "canceled" or _is_refunded(now):
        raise ToolRefused(f"payment {intent.id} was undone")
    return now


def _is_refunded(intent: PaymentIntent) -> bool:
    """Whether a payment that ``_read`` returned is fully refunded."""
    charge = intent.latest_charge
    return charge is not None and not isinstance(charge, str) and charge.refunded


def _outcome(intent: PaymentIntent, *done: str) -> CardPayment | Pending | Failed:
    """What a payment's status means for a step. Source: https://docs.stripe.com/payments/paymentintents/lifecycle."""
    if intent.status in done:
        return _payment(intent)
    if intent.status == "requires_action":
        redirect = getattr(intent.next_action, "redirect_to_url", None)
        within = timedelta(minutes=current_account().challenge_minutes)
        message = f"the confirmation of {_payment(intent).total} with the card's bank"
        return Pending(reference=intent.id, deadline=within, message=message, url=redirect.url if redirect else None)
    if intent.status not in {"canceled", "requires_payment_method"}:
        return _processing(intent)
    error = getattr(intent, "last_payment_error", None)
    return Failed(reason=f"Stripe: {error.message if error else f'payment {intent.id} was canceled'}")


def _processing(intent: PaymentIntent) -> Pending:
    # Another reference than the challenge's, so that it gets a deadline of its own.
    return Pending(
        reference=f"{intent.id}/processing", deadline=_PROCESSED_WITHIN, message="Stripe to process the payment"
    )


def _accepted(outcome: CardPayment | Pending | Failed) -> CardPayment | Pending:
    if isinstance(outcome, Failed):
        raise ToolRefused(outcome.reason)
    return outcome


def _payment(intent: PaymentIntent) -> CardPayment:
    return CardPayment(
        payment_id=intent.id,
        status=intent.status,
        total=from_stripe(intent.amount_received or intent.amount, intent.currency),
    )


# Refunds: done only once they have succeeded. Source: https://docs.stripe.com/refunds.


async def refund_once(call: StepContext, payment_id: str) -> Undone | Pending:
    """Refund what is left of a payment, once, also if the first attempt was made more than 24 hours ago.

    Raises:
        ToolRefused: The refund has failed.
    """
    api = client().v1.refunds

    async def listed() -> list[Refund]:
        page = await answered(api.list_async({"payment_intent": payment_id, "limit": 100}))
        return [refund async for refund in page.auto_paging_iter()]

    def own(refunds: list[Refund]) -> Refund | None:
        return next((refund for refund in refunds if metadata_of(refund, KEY) == call.key), None)

    async def find() -> Refund | None:
        return own(await listed())

    async def send(key: str) -> Refund:
        return await answered(
            api.create_async({"payment_intent": payment_id, "metadata": {KEY: call.key}}, {"idempotency_key": key})
        )

    earlier = await listed()
    if own(earlier) is None and any(_is_of_another_step(refund, call) for refund in earlier):
        # Also if it has failed: a person may have paid the customer another way by now.
        return Undone(effective=False, detail="another step of the saga answers for its refund")
    try:
        refund = own(earlier) or await send_once(call.key, send, find)
    except Refused as refused:
        if refused.code != "charge_already_refunded":
            raise
        unsettled = (
            _awaited(other) for other in await listed() if other.status != "succeeded" and not failure_of(other)
        )
        return next(unsettled, Undone(effective=False, detail="it was already refunded"))
    if failure := failure_of(refund):
        raise ToolRefused(failure)
    return (
        Undone(effective=True, detail=f"refund {refund.id} succeeded")
        if refund.status == "succeeded"
        else _awaited(refund)
    )


def failure_of(refund: Refund) -> str:
    """Why a refund will never reach the customer; empty if it has, or still may."""
    if refund.status not in {"failed", "canceled"}:
        return ""
    return f"refund {refund.id} failed ({getattr(refund, 'failure_reason', 'canceled')}): pay the customer another way"


def _awaited(refund: Refund) -> Pending:
    return Pending(reference=refund.id, deadline=_SETTLES_WITHIN, message=f"refund {refund.id} ({refund.status})")


def _is_of_another_step(refund: Refund, call: StepContext) -> bool:
    key = metadata_of(refund, KEY) or ""
    return key.startswith(f"{call.saga_id}:{call.execution}:") and not key.startswith(f"{call.step_key}:")


# The effects at Stripe, for ``countermand saga reconcile``.


async def list_holds(tool: str) -> list[ListedEffect]:
    """List a tool's holds. One that was captured is listed as ``PASSED_ON`` until it is fully refunded."""
    return [
        _effect(intent, KEY, intent.amount, captured=intent.status == "succeeded")
        async for intent, left in _payments(KEY)
        if metadata_of(intent, TOOL) == tool and (intent.status == "requires_capture" or left)
    ]


async def list_captures() -> list[ListedEffect]:
    """List the payments that steps captured, each with the amount that has not been refunded."""
    return [_effect(intent, CAPTURE_KEY, left) async for intent, left in _payments(CAPTURE_KEY) if left]


async def _payments(key: str) -> AsyncIterator[tuple[PaymentIntent, int]]:
    """Yield each payment that has the metadata field ``key``, with its captured amount minus refunds."""
    async for intent in _recent_or_not_refunded():
        if metadata_of(intent, key):
            charge = intent.latest_charge
            yield intent, charge.amount_captured - charge.amount_refunded if isinstance(charge, StripeCharge) else 0


async def _recent_or_not_refunded() -> AsyncIterator[PaymentIntent]:
    """The payments whose sagas still have a history, and older ones whose refund has failed."""
    not_refunded = await _with_failed_refund()
    since = int(time.time() - RETENTION_AT_LEAST.total_seconds())
    listed = await answered(
        client().v1.payment_intents.list_async(
            {"created": {"gte": since}, "limit": 100, "expand": ["data.latest_charge"]}
        )
    )
    async for intent in listed.auto_paging_iter():
        not_refunded.discard(intent.id)
        yield intent
    for payment_id in sorted(not_refunded):
        yield await answered(client().v1.payment_intents.retrieve_async(payment_id, {"expand": ["latest_charge"]}))


async def _with_failed_refund() -> set[str]:
    since = int(time.time() - _REFUNDS_FAIL_WITHIN.total_seconds())
    listed = await answered(client().v1.refunds.list_async({"created": {"gte": since}, "limit": 100}))
    return {
        str(refund.payment_intent)
        async for refund in listed.auto_paging_iter()
        if metadata_of(refund, KEY) and failure_of(refund)
    }


def _effect(intent: PaymentIntent, key: str, amount: int, *, captured: bool = False) -> ListedEffect:
    money = from_stripe(amount, intent.currency)
    return ListedEffect(
        key=intent.metadata[key],
        kind="hold" if key == KEY else "capture",
        id=intent.id,
        amount=money.amount,
        currency=money.currency,
        status=EffectStatus.PASSED_ON if captured else EffectStatus.IN_EFFECT,
    )
