"""Models of the payment provider. All amounts are in minor units."""

from typing import Literal, Self

from pydantic import Field, model_validator

from order_desk.world.models.common import Amount, Currency, Reference, Undo, WireModel

PaymentStatus = Literal["authorized", "captured", "voided", "expired"]
RefundStatus = Literal["pending", "succeeded", "failed"]


class Authorize(WireModel):
    """Authorize an amount on a card, identified by a ``token``, never by its number.

    Within an ``order``, only one payment per ``reference`` can be authorized or captured at a time. Without an
    ``order`` there is no such limit.
    """

    amount: Amount
    currency: Currency
    token: str = "tok_visa"  # noqa: S105 - the name of a test card
    reference: Reference = ""
    order: Reference = ""


class Capture(WireModel):
    """Capture an authorized payment, by default in full. Any remaining amount is released permanently."""

    payment_id: str
    amount: Amount | None = None


class Refund(Undo):
    """Refund a captured payment.

    By ``original_key`` (of the capture, or of the authorization) the full remaining amount, as an undo; by ``id`` (of
    the payment) also a part of it, by the provider's regular rules.
    """

    amount: Amount | None = None

    @model_validator(mode="after")
    def _whole_by_key(self) -> Self:
        if self.original_key is not None and self.amount is not None:
            raise ValueError(
                "amount can only be used with id: an undo by original_key refunds the full remaining amount"
            )
        return self


class Payment(WireModel):
    """A payment. ``amount`` is the authorized amount; the others sum up captures and refunds."""

    id: str
    status: PaymentStatus
    amount: int
    amount_captured: int
    amount_refunded: int
    currency: str
    token: str
    reference: str
    key: str
    capture_key: str | None
    created_at: float = Field(description="Seconds since the epoch.")


class RefundAnswer(WireModel):
    """A refund. ``succeeded`` can still change to ``failed``: then no money was refunded."""

    id: str
    payment_id: str
    amount: int
    currency: str
    status: RefundStatus
    key: str
    created_at: float


class PaymentsState(WireModel):
    """All of the provider's tables."""

    payments: list[Payment]
    refunds: list[RefundAnswer]
