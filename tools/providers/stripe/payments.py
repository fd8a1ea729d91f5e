"""Card payments: a hold, its capture, and their undo. Tools pass their own arguments to these functions.

Every payment intent and refund has the key of its step or undo in its metadata, so it can be found without an id.

A payment intent passes through these statuses, and its undo depends on how far it has come::

    requires_action      the customer has to answer the bank's challenge     cancel it
    requires_capture     the amount is held                                  cancel it
    processing           the capture is under way                            wait
    succeeded            the amount is captured                              refund it
"""

import time
from collections.abc import AsyncIterator, Collection
from dataclasses import dataclass
from datetime import timedelta
from functools import partial

from stripe import Charge as StripeCharge
from stripe import PaymentIntent
from stripe.params import PaymentIntentCaptureParams, PaymentIntentCreateParams

from countermand.saga.model.errors import ToolRefused, ToolUnavailable
from countermand.saga.model.idempotency_keys import derive_key
from countermand.saga.model.pending import Failed, Pending
from countermand.saga.model.policy import Money
from countermand.saga.model.tool_options import EffectStatus, ListedEffect
from countermand.saga.model.types import FrozenModel, StepContext, UndoResult
from countermand.saga.recovery.namespace import RETENTION_AT_LEAST
from countermand.tools.providers.stripe.connection import (
    CAPTURE_KEY_FIELD,
    KEY_FIELD,
    TOOL_FIELD,
    StripeRefused,
    all_items,
    client,
    current_account,
    from_stripe,
    is_key_of_saga,
    metadata_of,
    to_stripe,
    with_tool_errors,
)
from countermand.tools.providers.stripe.idempotency import change_once, create_once, fence
from countermand.tools.providers.stripe.refunds import failure_of, refund_once

_ABANDONED = "abandoned"
"""The reason with which an undo cancels a hold. It tells our cancellations from Stripe's own."""

_WRONG_STATE = "payment_intent_unexpected_state"
"""Stripe's error code for a request that the payment's status does not allow."""

_HOLD_DONE = ("requires_capture", "succeeded")
_CAPTURE_DONE = ("succeeded",)
_CAPTURE_ACCEPTED = ("processing", "succeeded")

_PROCESSED_WITHIN = timedelta(days=3)

_SERVER_ERROR = Pending(
    reference="server-error",
    deadline=timedelta(days=1),
    message="Stripe to resolve a request that has failed with a server error",
)
"""An undo's wait for an effect that may yet appear. Stripe names no time limit, so at the deadline a person decides."""

_SEARCHABLE_AFTER = timedelta(hours=1)
"""The search index can lag behind by this time; newer payments are listed. Source: https://docs.stripe.com/search."""

_REFUNDS_FAIL_WITHIN = timedelta(days=67)
"""30 days to settle, 30 for a bank to return the money, and a week until the next comparison."""


@dataclass(frozen=True, kw_only=True)
class ChargeRequest:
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


class CardPayment(FrozenModel):
    """A payment at Stripe.

    Attributes:
        payment_id: The id of its payment intent.
        status: Its status at Stripe.
        total: The amount held or captured.
    """

    payment_id: str
    status: str
    total: Money


async def authorize(call: StepContext, charge: ChargeRequest) -> CardPayment | Pending:
    """Hold an amount on a card. It is pending while the customer answers the bank's challenge."""
    intent = await create_once(call.key, lambda key: _send_hold(call, charge, key), lambda: _find_hold(call))
    intent = await _still_in_effect(intent)
    return _refuse_if_failed(_outcome(intent, done=_HOLD_DONE))


async def find_authorization(call: StepContext) -> CardPayment | Pending | Failed | None:
    """Probe a step's hold. Return None if it is missing, refunded, or captured by a step of the same saga."""
    intent = await _find_hold(call)
    if intent is None:
        return None
    if is_key_of_saga(metadata_of(intent, CAPTURE_KEY_FIELD), call):
        # The hold no longer exists, and the money is now the effect of the capturing step.
        return None
    if intent.status == "succeeded":
        # A refund does not change the intent's status. It shows only in the charge, which ``_read`` includes.
        with_charge = await _read(intent.id)
        if _is_refunded(with_charge):
            return None
    return _outcome(intent, done=_HOLD_DONE)


async def release(call: StepContext, charge: ChargeRequest | None, result: CardPayment | None) -> UndoResult | Pending:
    """Release a hold, or refund it if it was captured since.

    Pass the ``charge`` only if there is no ``result``: the undo then uses up the step's key, to stop a late request.
    """
    may_land_later = call.undo_reference == _SERVER_ERROR.reference
    if charge is not None and not _has_reached_stripe(call):
        # The step's request may still be on its way, and would place a hold after this undo.
        amount = to_stripe(charge.amount)
        may_land_later = await fence(call.step_key, amount, charge.amount.currency, partial(_send_hold, call, charge))

    intent = await _read(result.payment_id) if result else await _find_hold(call)
    if intent is None:
        return _SERVER_ERROR if may_land_later else UndoResult(effective=False)
    if intent.status in _CAPTURE_ACCEPTED:
        return await _pay_back(call, intent)
    if intent.status == "canceled":
        # An earlier attempt of this undo has canceled the hold, or Stripe has when the hold expired.
        return UndoResult(effective=intent.cancellation_reason == _ABANDONED)
    return await _cancel_hold(call, intent)


async def _cancel_hold(call: StepContext, intent: PaymentIntent) -> UndoResult:
    """Cancel a payment that is not captured. That counts as effective only if an amount was actually held."""
    key = call.key
    if intent.status == "requires_action":
        # If the challenge ends first, Stripe refuses this request, and would replay that refusal for the same key. So
        # the undo's own key is kept for the next attempt.
        key = derive_key(call.key, "challenge")

    try:
        await change_once(key, lambda key: _send_cancel(intent.id, key), lambda: _read_if_canceled(intent.id))
    except StripeRefused as refused:
        if refused.code != _WRONG_STATE:
            raise
        # The next attempt reads the payment's new status.
        raise ToolUnavailable(f"payment {intent.id} changed while it was being canceled") from None

    if intent.status == "requires_capture":
        return UndoResult(effective=True, detail="hold released")
    return UndoResult(effective=False, detail="")


async def capture(call: StepContext, payment_id: str, amount: Money | None) -> CardPayment | Pending:
    """Capture a hold, or a part of it; the rest is released."""
    try:
        intent = await change_once(
            call.key,
            send=lambda key: _send_capture(call, payment_id, amount, key),
            find=lambda: _read_if_captured(call, payment_id),
        )
    except StripeRefused as refused:
        # Stripe's own refusal does not say that the hold has expired, or what the model can do about it.
        if refused.code == _WRONG_STATE and _has_expired(await _read(payment_id)):
            raise ToolRefused(f"the authorization of {payment_id} has expired: hold the amount again") from None
        raise
    intent = await _still_in_effect(intent)
    return _refuse_if_failed(_outcome(intent, done=_CAPTURE_DONE))


async def find_capture(call: StepContext, payment_id: str) -> CardPayment | Pending | Failed | None:
    """Probe a step's capture. Return None if it is missing or fully refunded."""
    if call.reference:
        # The capture was pending, so Stripe has accepted it. Any status says how the capture has ended.
        intent = await _read(payment_id)
    else:
        intent = await _read_if_captured(call, payment_id)

    if intent is None or _is_refunded(intent):
        return None
    if intent.status == "requires_capture":
        # The payment has gone back from "processing" to being held.
        return Failed(reason="Stripe: the capture failed")
    return _outcome(intent, done=_CAPTURE_DONE)


async def refund(
    call: StepContext, payment_id: str, amount: Money | None, result: CardPayment | None
) -> UndoResult | Pending:
    """Refund what a step captured."""
    may_land_later = call.undo_reference == _SERVER_ERROR.reference
    if result is None and not _has_reached_stripe(call):
        # The step's request may still be on its way, and would capture the payment after this undo.
        held = await _read(payment_id)
        send = partial(_send_capture, call, payment_id, amount)
        may_land_later = await fence(call.step_key, held.amount, held.currency, send)

    intent = await _read(payment_id)
    if _is_captured_by(call, intent):
        return await _pay_back(call, intent)
    if may_land_later and intent.status == "requires_capture":
        return _SERVER_ERROR
    return UndoResult(effective=False)


def _has_reached_stripe(call: StepContext) -> bool:
    """Whether the step or its undo has been pending, which proves that Stripe has received the step's request."""
    return bool(call.reference or call.undo_reference)


async def _pay_back(call: StepContext, intent: PaymentIntent) -> UndoResult | Pending:
    """Refund a payment, or return ``Pending`` while it is processing and can be neither canceled nor refunded."""
    if intent.status == "processing":
        return _processing(intent)
    return await refund_once(call, intent.id)


async def _send_hold(call: StepContext, charge: ChargeRequest, key: str) -> PaymentIntent:
    params: PaymentIntentCreateParams = {
        "amount": to_stripe(charge.amount),
        "currency": charge.amount.currency,
        "capture_method": "manual",
        "confirm": True,
        "payment_method": charge.payment_method,
        "allowed_payment_method_types": ["card"],
        "description": charge.description,
        "metadata": {KEY_FIELD: call.step_key, TOOL_FIELD: charge.tool},
    }
    if return_url := current_account().return_url:
        params["return_url"] = return_url
    else:
        # Without a page to return to, the customer could not finish a challenge, so Stripe must decline instead.
        params["error_on_requires_action"] = True
    if charge.customer is not None:
        params["customer"] = charge.customer
    return await with_tool_errors(client().v1.payment_intents.create_async(params, {"idempotency_key": key}))


async def _send_capture(call: StepContext, payment_id: str, amount: Money | None, key: str) -> PaymentIntent:
    params: PaymentIntentCaptureParams = {"metadata": {CAPTURE_KEY_FIELD: call.step_key}}
    if amount is not None:
        # Stripe takes a bare number, in the currency of the hold.
        held = await _read(payment_id)
        if held.currency != amount.currency:
            raise ToolRefused(f"{payment_id} holds {held.currency.upper()}, so {amount} can't be captured from it")
        params["amount_to_capture"] = to_stripe(amount)
    return await with_tool_errors(
        client().v1.payment_intents.capture_async(payment_id, params, {"idempotency_key": key})
    )


async def _send_cancel(payment_id: str, key: str) -> PaymentIntent:
    return await with_tool_errors(
        client().v1.payment_intents.cancel_async(
            payment_id, {"cancellation_reason": _ABANDONED}, {"idempotency_key": key}
        )
    )


async def _read_if_canceled(payment_id: str) -> PaymentIntent | None:
    intent = await _read(payment_id)
    return intent if intent.status == "canceled" else None


async def _read_if_captured(call: StepContext, payment_id: str) -> PaymentIntent | None:
    intent = await _read(payment_id)
    return intent if _is_captured_by(call, intent) else None


def _is_captured_by(call: StepContext, intent: PaymentIntent) -> bool:
    """Whether this very step has captured a payment. Another step's capture is not this step's effect."""
    return intent.status in _CAPTURE_ACCEPTED and metadata_of(intent, CAPTURE_KEY_FIELD) == call.step_key


async def _read(payment_id: str) -> PaymentIntent:
    """Read a payment together with its charge, which shows what was refunded."""
    return await with_tool_errors(client().v1.payment_intents.retrieve_async(payment_id, {"expand": ["latest_charge"]}))


async def _find_hold(call: StepContext) -> PaymentIntent | None:
    """Find the payment intent that a step has created, without the step's result."""
    if call.reference:
        # The call was pending. Its reference is the payment's id, with a suffix from ``_processing`` or without.
        payment_id = call.reference.partition("/")[0]
        return await _read(payment_id)

    # The search lags behind, so recent payments are listed instead.
    intents = client().v1.payment_intents
    async for intent in all_items(intents.list_async({"created": {"gte": _ago(_SEARCHABLE_AFTER)}, "limit": 100})):
        if metadata_of(intent, KEY_FIELD) == call.step_key:
            return intent

    escaped = call.step_key.replace("\\", "\\\\").replace("'", "\\'")
    query = f"metadata['{KEY_FIELD}']:'{escaped}'"
    matches = await with_tool_errors(intents.search_async({"query": query, "limit": 1}))
    return matches.data[0] if matches.data else None


def _ago(duration: timedelta) -> int:
    """The Unix time at which a duration that ends now began."""
    return int(time.time() - duration.total_seconds())


async def _still_in_effect(intent: PaymentIntent) -> PaymentIntent:
    """Return the payment, read again if Stripe replayed a stored response: the step may have been undone since.

    Raises:
        ToolRefused: The step was undone.
    """
    response = intent.last_response
    if response is None or response.headers.get("idempotent-replayed") != "true":
        return intent

    current = await _read(intent.id)
    if current.status == "canceled" or _is_refunded(current):
        raise ToolRefused(f"payment {intent.id} was undone")
    return current


def _has_expired(intent: PaymentIntent) -> bool:
    """Whether Stripe itself has canceled a hold, because the hold was not captured in time."""
    return intent.cancellation_reason in {"automatic", "expired"}


def _is_refunded(intent: PaymentIntent) -> bool:
    """Whether a payment that ``_read`` returned is fully refunded."""
    charge = intent.latest_charge
    # Unless the request has asked Stripe to expand the charge, this field has only the charge's id.
    return charge is not None and not isinstance(charge, str) and charge.refunded


def _outcome(intent: PaymentIntent, *, done: Collection[str]) -> CardPayment | Pending | Failed:
    """Translate a payment's status to the outcome of a step that has succeeded in any of the statuses ``done``.

    Source: https://docs.stripe.com/payments/paymentintents/lifecycle.
    """
    if intent.status in done:
        return _payment(intent)
    if intent.status == "requires_action":
        return _challenge(intent)
    # A declined payment goes back to "requires_payment_method".
    if intent.status in {"canceled", "requires_payment_method"}:
        error = getattr(intent, "last_payment_error", None)
        reason = error.message if error else f"payment {intent.id} was canceled"
        return Failed(reason=f"Stripe: {reason}")
    return _processing(intent)


def _challenge(intent: PaymentIntent) -> Pending:
    """The wait for the customer to pass the bank's 3-D Secure challenge, with the URL of the bank's page."""
    redirect = getattr(intent.next_action, "redirect_to_url", None)
    return Pending(
        reference=intent.id,
        deadline=timedelta(minutes=current_account().challenge_minutes),
        message=f"the confirmation of {_payment(intent).total} with the card's bank",
        url=redirect.url if redirect else None,
    )


def _processing(intent: PaymentIntent) -> Pending:
    """The wait for Stripe to process a payment."""
    # The reference differs from that of a challenge, so that this wait gets a deadline of its own.
    return Pending(
        reference=f"{intent.id}/processing", deadline=_PROCESSED_WITHIN, message="Stripe to process the payment"
    )


def _refuse_if_failed(outcome: CardPayment | Pending | Failed) -> CardPayment | Pending:
    if isinstance(outcome, Failed):
        raise ToolRefused(outcome.reason)
    return outcome


def _payment(intent: PaymentIntent) -> CardPayment:
    return CardPayment(
        payment_id=intent.id,
        status=intent.status,
        # ``amount_received`` is 0 until the capture, and may then be only a part of the held amount.
        total=from_stripe(intent.amount_received or intent.amount, intent.currency),
    )


# The effects at Stripe, for ``countermand saga reconcile``.


async def list_holds(tool: str) -> list[ListedEffect]:
    """List a tool's holds. A captured one is ``PASSED_ON`` to the capturing step, until it is fully refunded."""
    holds: list[ListedEffect] = []
    async for intent in _payments_to_reconcile():
        if not metadata_of(intent, KEY_FIELD) or metadata_of(intent, TOOL_FIELD) != tool:
            continue
        if intent.status == "requires_capture" or _captured_and_kept(intent):
            holds.append(_effect(intent, KEY_FIELD, intent.amount, passed_on=intent.status == "succeeded"))
    return holds


async def list_captures() -> list[ListedEffect]:
    """List the payments that steps captured, each with the amount that has not been refunded."""
    captures: list[ListedEffect] = []
    async for intent in _payments_to_reconcile():
        if not metadata_of(intent, CAPTURE_KEY_FIELD):
            continue
        amount = _captured_and_kept(intent)
        if amount:
            captures.append(_effect(intent, CAPTURE_KEY_FIELD, amount))
    return captures


def _captured_and_kept(intent: PaymentIntent) -> int:
    """A payment's captured amount minus its refunds, in Stripe's minor units."""
    charge = intent.latest_charge
    if not isinstance(charge, StripeCharge):
        return 0
    return charge.amount_captured - charge.amount_refunded


async def _payments_to_reconcile() -> AsyncIterator[PaymentIntent]:
    """Yield, each once, the payments whose sagas still have a history, and older payments whose refund has failed."""
    not_refunded = await _payments_with_failed_refund()

    recent = client().v1.payment_intents.list_async(
        {"created": {"gte": _ago(RETENTION_AT_LEAST)}, "limit": 100, "expand": ["data.latest_charge"]}
    )
    async for intent in all_items(recent):
        not_refunded.discard(intent.id)
        yield intent

    for payment_id in sorted(not_refunded):
        yield await _read(payment_id)


async def _payments_with_failed_refund() -> set[str]:
    """The ids of the payments for which an undo has made a refund that has failed."""
    since = _ago(_REFUNDS_FAIL_WITHIN)
    listed = client().v1.refunds.list_async({"created": {"gte": since}, "limit": 100})
    return {
        str(refund.payment_intent)
        async for refund in all_items(listed)
        if metadata_of(refund, KEY_FIELD) and failure_of(refund)
    }


def _effect(intent: PaymentIntent, key_field: str, amount: int, *, passed_on: bool = False) -> ListedEffect:
    """Describe a payment as the effect of the step whose key is in the metadata field ``key_field``."""
    money = from_stripe(amount, intent.currency)
    return ListedEffect(
        key=intent.metadata[key_field],
        kind="hold" if key_field == KEY_FIELD else "capture",
        id=intent.id,
        amount=money.amount,
        currency=money.currency,
        status=EffectStatus.PASSED_ON if passed_on else EffectStatus.IN_EFFECT,
    )
