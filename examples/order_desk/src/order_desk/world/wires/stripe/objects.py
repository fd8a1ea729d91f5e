"""Stripe's objects, with the fields that a client of payment intents reads."""

from typing import Literal

from order_desk.world.wires.store import StoredObject

Metadata = dict[str, str]
Status = Literal[
    "requires_payment_method", "requires_action", "requires_capture", "processing", "canceled", "succeeded"
]


class PaymentIntent(StoredObject):
    """Source: https://docs.stripe.com/api/payment_intents/object."""

    object: Literal["payment_intent"] = "payment_intent"
    amount: int
    amount_capturable: int = 0
    amount_received: int = 0
    canceled_at: int | None = None
    cancellation_reason: str | None = None
    capture_method: Literal["automatic", "automatic_async", "manual"]
    created: int
    currency: str
    customer: str | None = None
    description: str | None = None
    last_payment_error: dict[str, str] | None = None
    latest_charge: str | None = None
    livemode: Literal[False] = False
    metadata: Metadata
    payment_method: str | None = None
    status: Status


class Charge(StoredObject):
    """Source: https://docs.stripe.com/api/charges/object."""

    object: Literal["charge"] = "charge"
    amount: int
    amount_captured: int
    amount_refunded: int = 0
    captured: bool
    created: int
    currency: str
    disputed: bool = False
    livemode: Literal[False] = False
    payment_intent: str
    refunded: bool = False


class Refund(StoredObject):
    """Source: https://docs.stripe.com/api/refunds/object."""

    object: Literal["refund"] = "refund"
    amount: int
    charge: str
    created: int
    currency: str
    failure_reason: str | None = None
    metadata: Metadata
    payment_intent: str
    reason: str | None = None
    status: Literal["pending", "succeeded", "failed"]
