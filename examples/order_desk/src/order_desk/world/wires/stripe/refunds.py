"""Refunds: of captured payments, up to the captured amount."""

from pydantic import Field

from order_desk.world.models.common import Money
from order_desk.world.wires.store import Store
from order_desk.world.wires.stripe.cards import CARDS
from order_desk.world.wires.stripe.errors import StripeFailure, missing
from order_desk.world.wires.stripe.objects import Metadata, Refund
from order_desk.world.wires.stripe.payment_intents import Listing, Params, charge_of, read


class CreateRefund(Params):
    """``POST /v1/refunds``."""

    payment_intent: str
    amount: int | None = Field(default=None, ge=1)
    metadata: Metadata = Field(default={})
    reason: str | None = Field(default=None, pattern="^(duplicate|fraudulent|requested_by_customer)$")


class ListRefunds(Listing):
    """``GET /v1/refunds``."""

    payment_intent: str | None = None


def create_refund(store: Store, _id: str, params: CreateRefund) -> Refund:
    """Refund a payment: by default everything that has not been refunded."""
    payment = read(store, params.payment_intent)
    charge = charge_of(store, payment)
    left = charge.amount_captured - charge.amount_refunded
    if charge.disputed:
        raise StripeFailure(400, "charge_disputed", f"Charge {charge.id} has been charged back; cannot issue a refund.")
    if payment.status != "succeeded":
        raise StripeFailure(
            400, "charge_not_refundable", "This PaymentIntent is not captured: cancel it instead of refunding it."
        )
    if not left:
        raise StripeFailure(400, "charge_already_refunded", f"Charge {charge.id} has already been refunded.")
    amount = params.amount or left
    if amount > left:
        raise StripeFailure(
            400, None, f"Refund amount ({amount}) is greater than unrefunded amount on charge ({left})", param="amount"
        )
    refund = Refund(
        id=store.new_id("re"),
        amount=amount,
        charge=charge.id,
        created=int(store.call.now),
        currency=charge.currency,
        metadata=params.metadata,
        payment_intent=payment.id,
        reason=params.reason,
        status="pending",
    )
    refunded = charge.amount_refunded + amount
    store.put(refund)
    store.put(charge.model_copy(update={"amount_refunded": refunded, "refunded": refunded == charge.amount_captured}))
    return _settled(store, refund)


def read_refund(store: Store, identity: str, _params: Params) -> Refund:
    """A refund as it is now."""
    if (refund := store.find(Refund, identity)) is None:
        raise missing("refund", identity)
    return _settled(store, refund)


def list_refunds(store: Store, _id: str, params: ListRefunds) -> list[Refund]:
    """The refunds of a payment, newest first."""
    made = [
        _settled(store, refund)
        for refund in store.all(Refund)
        if params.payment_intent in {None, refund.payment_intent}
    ]
    ids = [refund.id for refund in made]
    start = ids.index(params.starting_after) + 1 if params.starting_after in ids else 0
    return made[start : start + params.limit + 1]


def _settled(store: Store, refund: Refund) -> Refund:
    """A refund is paid once the balance allows it. Some fail later, and the money stays with the merchant."""
    payment = read(store, refund.payment_intent)
    money = Money(amount=refund.amount, currency=refund.currency)
    if refund.status == "pending" and not store.call.settings.refunds_held:
        paid = refund.model_copy(update={"status": "succeeded"})
        store.put(paid)
        store.call.record("undo", "charge", payment.id, money)
        return paid
    due = refund.created + store.call.settings.refund_delay_s < store.call.now
    if refund.status != "succeeded" or not due or not CARDS[payment.payment_method or ""].refund_fails:
        return refund
    failed = refund.model_copy(update={"status": "failed", "failure_reason": "expired_or_canceled_card"})
    charge = charge_of(store, payment)
    store.put(failed)
    update = {"amount_refunded": charge.amount_refunded - refund.amount, "refunded": False}
    store.put(charge.model_copy(update=update))
    store.call.record("do", "charge", payment.id, money)
    return failed
