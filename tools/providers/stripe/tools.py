"""The tools of the Stripe toolset."""

from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Annotated

import stripe
from langchain_core.tools import tool
from pydantic import BaseModel, BeforeValidator, Field, StringConstraints, ValidationError

from countermand.saga.model.errors import CountermandError
from countermand.saga.model.idempotency_keys import undo_key_of
from countermand.saga.model.pending import Failed, Pending, StepCompletion
from countermand.saga.model.policy import Money
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import FrozenModel, StepContext, UndoResult
from countermand.tools.call import Call
from countermand.tools.decorators import compensable
from countermand.tools.providers.stripe import payments
from countermand.tools.providers.stripe.connection import (
    CAPTURE_KEY_FIELD,
    KEY_FIELD,
    client,
    current_account,
    metadata_of,
    with_tool_errors,
)
from countermand.tools.providers.stripe.payments import CardPayment, ChargeRequest, list_captures, list_holds
from countermand.tools.providers.stripe.refunds import failure_of
from countermand.tools.results import has_returned

PaymentId = Annotated[str, StringConstraints(pattern=r"^pi_[A-Za-z0-9_]+$", max_length=255)]
PaymentMethod = Annotated[str, StringConstraints(pattern=r"^pm_[A-Za-z0-9_]+$", max_length=255)]
CustomerId = Annotated[str, StringConstraints(pattern=r"^cus_[A-Za-z0-9_]+$", max_length=255)]

BANK_TIMEOUT = timedelta(seconds=30)
"""The timeout of a call that waits for the card's bank."""


def _in_whole_minor_units(given: object) -> object:
    """Refuse an amount such as ``100.0``, by which a model may mean dollars. LangChain would read it as 100 cents."""
    return Money.model_validate(given, strict=True) if isinstance(given, dict) else given


ExactAmount = Annotated[Money, BeforeValidator(_in_whole_minor_units)]


class HoldCardPayment(FrozenModel):
    """Hold an amount on a customer's card."""

    amount: ExactAmount = Field(description="The amount to hold, in minor units.")
    payment_method: PaymentMethod = Field(description="Stripe's id of the customer's payment method.")
    customer: CustomerId | None = Field(default=None, description="Stripe's id of the customer, for a saved method.")
    description: str = Field(default="", max_length=500, description="What the customer pays for.")


class CaptureCardPayment(FrozenModel):
    """Capture a held payment."""

    payment_id: PaymentId = Field(description="The payment's id, as returned by hold_card_payment.")
    amount: ExactAmount | None = Field(default=None, description="A part of the held amount; the rest is released.")


async def release_card_payment(call: Call[CardPayment]) -> UndoResult | Pending:
    """Release the hold, or refund the payment if it was captured since."""
    payment = call.result_or_none
    return await payments.release(call.step, None if payment else _charge(**call.args), payment)


@compensable(
    undo=release_card_payment,
    undo_by="fenced_key",
    success=has_returned,
    probe=lambda call: payments.find_authorization(call.step),
    probe_by="key",
    idempotent=True,
    price=lambda call: call.args["amount"],
    alternatives=["payment_method"],
    timeout=BANK_TIMEOUT,
    # Releasing a hold is safe in any order, so this undo does not wait for one that fails.
    independent_undo=True,
    provider="stripe",
    list_effects=partial(list_holds, "hold_card_payment"),
    money="hold",
    ids={"payment_id": "payment"},
).on_worker
@tool(args_schema=HoldCardPayment)
async def hold_card_payment(
    call: StepContext, amount: Money, payment_method: PaymentMethod, customer: CustomerId | None, description: str
) -> CardPayment | Pending:
    """Hold an amount on a customer's card, for up to 7 days. The card is not charged yet."""
    return await payments.authorize(call, _charge(amount, payment_method, customer, description))


async def refund_card_payment(call: Call[CardPayment]) -> UndoResult | Pending:
    """Refund the captured amount."""
    return await payments.refund(call.step, call.args["payment_id"], call.args["amount"], call.result_or_none)


async def _find_capture(call: Call) -> CardPayment | Pending | Failed | None:
    return await payments.find_capture(call.step, call.args["payment_id"])


@compensable(
    undo=refund_card_payment,
    undo_by="fenced_key",
    success=has_returned,
    probe=_find_capture,
    probe_by="key",
    idempotent=True,
    # The limits count the amount once, as the cost of the hold.
    price="free",
    timeout=BANK_TIMEOUT,
    provider="stripe",
    list_effects=list_captures,
    money="capture",
    ids={"payment_id": "payment"},
).on_worker
@tool(args_schema=CaptureCardPayment)
async def capture_card_payment(call: StepContext, payment_id: PaymentId, amount: Money | None) -> CardPayment | Pending:
    """Capture a payment that hold_card_payment holds. This charges the card."""
    return await payments.capture(call, payment_id, amount)


def _charge(amount: Money, payment_method: str, customer: str | None, description: str) -> ChargeRequest:
    return ChargeRequest(
        tool="hold_card_payment",
        amount=amount,
        payment_method=payment_method,
        customer=customer,
        description=description,
    )


TOOLS = Toolset(hold_card_payment, capture_card_payment)


# Stripe's webhooks are only hints. Events may be lost, duplicated or reordered, so their status is not trusted: an
# event only makes a waiting step read the object again.


class InvalidWebhook(CountermandError):
    """The request is not a recent event that Stripe has signed."""


class _WebhookObject(BaseModel):
    id: str = ""
    object: str = ""
    metadata: dict[str, str] | None = None


class _WebhookData(BaseModel):
    object: _WebhookObject


class _WebhookEvent(BaseModel):
    data: _WebhookData


async def completions_in(payload: bytes, signature: str) -> list[StepCompletion]:
    """Verify a Stripe webhook, and return the completions for its steps; empty if no step made the event's object.

    Args:
        payload: The request's body, unchanged.
        signature: Its header ``Stripe-Signature``.

    Raises:
        InvalidWebhook: The event is forged, too old or malformed, or no secret is set.
        ToolError: The event's refund can't be read; respond with an error, so that Stripe sends it again.
    """
    subject = _verified(payload, signature).data.object
    metadata = subject.metadata or {}
    keys = [key for field, key in metadata.items() if field in {KEY_FIELD, CAPTURE_KEY_FIELD}]
    if not keys:
        return []

    # ``StepCompletion`` rejects a text that is not the key of a step. No step waits for such an event.
    with suppress(ValidationError):
        if subject.object == "payment_intent":
            return _payment_completions(keys)
        if subject.object == "refund":
            return [await _refund_completion(subject.id)]
    return []


def _payment_completions(step_keys: list[str]) -> list[StepCompletion]:
    """Wake both the steps of a payment and their undos. Whichever of them is waiting then reads the payment."""
    completions: list[StepCompletion] = []
    for key in step_keys:
        completions.append(StepCompletion(key=key, status="changed"))
        completions.append(StepCompletion(key=undo_key_of(key), status="changed"))
    return completions


async def _refund_completion(refund_id: str) -> StepCompletion:
    """Read a refund, and report it to its undo. A refund can fail weeks later, when no undo is left to read it."""
    refund = await with_tool_errors(client().v1.refunds.retrieve_async(refund_id))
    key = metadata_of(refund, KEY_FIELD) or ""
    failure = failure_of(refund)
    return StepCompletion(key=key, status="failed" if failure else "changed", reason=failure, by="stripe")


def _verified(payload: bytes, signature: str) -> _WebhookEvent:
    """Parse an event, or raise ``InvalidWebhook`` unless Stripe has signed it recently."""
    secret = current_account().webhook_secret.get_secret_value()
    if not secret:
        raise InvalidWebhook("webhooks are off: set STRIPE_WEBHOOK_SECRET")
    try:
        stripe.WebhookSignature.verify_header(payload.decode(), signature, secret, stripe.Webhook.DEFAULT_TOLERANCE)
        return _WebhookEvent.model_validate_json(payload)
    except stripe.SignatureVerificationError, ValueError, TypeError:
        raise InvalidWebhook("this is not a recent event that is signed with STRIPE_WEBHOOK_SECRET") from None
