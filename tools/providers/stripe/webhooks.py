"""Stripe's webhooks as hints: events may be lost, doubled or reordered, so no status in them is believed."""

from contextlib import suppress

import stripe
from pydantic import BaseModel, ValidationError

from countermand.saga.model.errors import CountermandError
from countermand.saga.model.pending import Completion
from countermand.tools.providers.stripe.connection import (
    CAPTURE_KEY,
    KEY,
    answered,
    client,
    current_account,
    metadata_of,
)
from countermand.tools.providers.stripe.payments import failure_of


class InvalidWebhook(CountermandError):
    """The request is not a recent event that Stripe has signed."""


class _Subject(BaseModel):
    id: str = ""
    object: str = ""
    metadata: dict[str, str] | None = None


class _Data(BaseModel):
    object: _Subject


class _Event(BaseModel):
    data: _Data


async def completions_in(payload: bytes, signature: str) -> list[Completion]:
    """What an event means for steps; nothing if its object is not a step's.

    Args:
        payload: The request's body, unchanged.
        signature: Its header ``Stripe-Signature``.

    Raises:
        InvalidWebhook: It is forged, too old or malformed, or no secret is set.
        ToolError: Its refund can't be read; answer with an error, so that Stripe sends it again.
    """
    subject = _verified(payload, signature).data.object
    keys = [key for field, key in (subject.metadata or {}).items() if field in {KEY, CAPTURE_KEY}]
    with suppress(ValidationError):
        if subject.object == "payment_intent":
            # The probe or the undo reads the payment.
            return [Completion(key=f"{key}{suffix}", status="changed") for key in keys for suffix in ("", ":undo")]
        if subject.object == "refund" and keys:
            # Read here, since it may fail weeks after its saga has ended.
            refund = await answered(client().v1.refunds.retrieve_async(subject.id))
            key, failure = metadata_of(refund, KEY) or "", failure_of(refund)
            return [Completion(key=key, status="failed" if failure else "changed", reason=failure, by="stripe")]
    return []


def _verified(payload: bytes, signature: str) -> _Event:
    if not (secret := current_account().webhook_secret.get_secret_value()):
        raise InvalidWebhook("webhooks are off: set STRIPE_WEBHOOK_SECRET")
    try:
        stripe.WebhookSignature.verify_header(payload.decode(), signature, secret, stripe.Webhook.DEFAULT_TOLERANCE)
        return _Event.model_validate_json(payload)
    except (stripe.SignatureVerificationError, ValueError, TypeError):
        raise InvalidWebhook("this is not a recent event that is signed with STRIPE_WEBHOOK_SECRET") from None
