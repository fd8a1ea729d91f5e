"""Payment intents: create and confirm, capture, cancel, list and search."""

import re
from typing import Annotated, Literal

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field

from order_desk.world.models.common import Money
from order_desk.world.wires.store import Store
from order_desk.world.wires.stripe.cards import CARDS
from order_desk.world.wires.stripe.errors import StripeFailure, invalid, missing, wrong_state
from order_desk.world.wires.stripe.form import as_list
from order_desk.world.wires.stripe.objects import Charge, Metadata, PaymentIntent

HOLD_S = 7 * 24 * 60 * 60
"""How long a card payment can be captured. Source: https://docs.stripe.com/payments/place-a-hold-on-a-payment-method."""

SEARCHABLE_AFTER_S = 60
"""Source: https://docs.stripe.com/search#data-freshness."""

_MINIMUM = {"usd": 50, "eur": 50, "gbp": 30}
_STEP = dict.fromkeys(("bhd", "jod", "kwd", "omr", "tnd"), 10) | {"isk": 100, "ugx": 100}
"""Amounts must be multiples of these. Source: https://docs.stripe.com/currencies#minor-units."""

Expand = Annotated[list[str], BeforeValidator(as_list)]


class Params(BaseModel):
    """Parameters of a request; unknown ones are refused."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    expand: Expand = []


class Create(Params):
    """``POST /v1/payment_intents``."""

    allowed_payment_method_types: Annotated[list[str], BeforeValidator(as_list)] = []
    amount: int = Field(ge=1, le=99_999_999)
    currency: str = Field(pattern="^[a-z]{3}$")
    capture_method: Literal["automatic", "automatic_async", "manual"] = "automatic_async"
    confirm: bool = False
    customer: str | None = None
    description: str | None = None
    error_on_requires_action: bool = False
    metadata: Metadata = Field(default={})
    off_session: bool = False
    payment_method: str | None = None
    return_url: str | None = None


class Capture(Params):
    """``POST /v1/payment_intents/:id/capture``."""

    amount_to_capture: int | None = Field(default=None, ge=1)
    metadata: Metadata = Field(default={})


class Cancel(Params):
    """``POST /v1/payment_intents/:id/cancel``."""

    cancellation_reason: Literal["abandoned", "duplicate", "fraudulent", "requested_by_customer"] | None = None


class Created(BaseModel):
    """A range of creation times, in seconds since the epoch."""

    model_config = ConfigDict(extra="forbid")

    gte: int = 0


class Listing(Params):
    """``GET /v1/payment_intents``, newest first."""

    created: Created = Created()
    limit: int = Field(default=10, ge=1, le=100)
    starting_after: str | None = None


class Search(Params):
    """``GET /v1/payment_intents/search``; here by one metadata field."""

    query: str
    limit: int = Field(default=10, ge=1, le=100)


def create(store: Store, _id: str, params: Create) -> PaymentIntent:
    """Create a payment intent, and confirm it if requested."""
    _check_amount(params.amount, params.currency)
    made = PaymentIntent(
        id=store.new_id("pi"),
        created=int(store.call.now),
        status="requires_payment_method",
        **params.model_dump(include={"amount", "currency", "capture_method", "customer", "description", "metadata"}),
    )
    if not params.confirm:
        store.put(made)
        return made
    card = CARDS.get(params.payment_method or "")
    if card is None:
        raise missing("PaymentMethod", params.payment_method or "", "payment_method")
    if card.challenged and not (params.error_on_requires_action or params.off_session):
        return _changed(store, made, status="requires_action", payment_method=params.payment_method)
    if card.code:
        store.put(made)
        raise StripeFailure(
            402,
            card.code,
            "Your card was declined." if card.code == "card_declined" else f"{card.code.replace('_', ' ')}.",
            type="card_error",
            decline_code=card.decline_code,
            payment_intent=made.model_dump(mode="json"),
        )
    return _authorized(store, made.model_copy(update={"payment_method": params.payment_method}))


def answer_challenge(store: Store, made: PaymentIntent, *, approved: bool) -> PaymentIntent:
    """End the challenge of a payment that requires action."""
    if approved:
        return _authorized(store, made)
    error = {"code": "payment_intent_authentication_failure", "message": "The payment method has failed authentication"}
    return _changed(store, made, status="requires_payment_method", payment_method=None, last_payment_error=error)


def _changed(store: Store, made: PaymentIntent, **fields: object) -> PaymentIntent:
    changed = made.model_copy(update=fields)
    store.put(changed)
    return changed


def _authorized(store: Store, made: PaymentIntent) -> PaymentIntent:
    manual = made.capture_method == "manual"
    charge = Charge(
        id=store.new_id("ch"),
        amount=made.amount,
        amount_captured=0 if manual else made.amount,
        captured=not manual,
        created=made.created,
        currency=made.currency,
        disputed=CARDS[made.payment_method or ""].disputed,
        payment_intent=made.id,
    )
    made = made.model_copy(
        update={
            "status": "requires_capture" if manual else "succeeded",
            "amount_capturable": made.amount if manual else 0,
            "amount_received": charge.amount_captured,
            "latest_charge": charge.id,
        }
    )
    store.put(made)
    store.put(charge)
    store.call.record("do", "hold" if manual else "charge", made.id, _money(made, made.amount))
    return made


def capture(store: Store, identity: str, params: Capture) -> PaymentIntent:
    """Capture an authorized amount, once; the rest is released."""
    made = read(store, identity)
    if made.status != "requires_capture":
        raise wrong_state(made.status, "captured", "requires_capture")
    amount = params.amount_to_capture or made.amount
    if amount > made.amount:
        raise StripeFailure(
            400, "amount_too_large", "The amount to capture is greater than the authorized amount.", param="amount"
        )
    made = made.model_copy(
        update={
            "status": "processing" if store.call.settings.captures_held else "succeeded",
            "amount_capturable": 0,
            "amount_received": amount,
            "metadata": {**made.metadata, **params.metadata},
        }
    )
    store.put(made)
    store.put(charge_of(store, made).model_copy(update={"captured": True, "amount_captured": amount}))
    store.call.record("do", "charge", made.id, _money(made, amount))
    return made


def cancel(store: Store, identity: str, params: Cancel) -> PaymentIntent:
    """Cancel a payment intent and release its hold."""
    made = read(store, identity)
    if made.status not in {"requires_payment_method", "requires_action", "requires_capture"}:
        raise wrong_state(made.status, "canceled", "requires_payment_method, requires_capture, requires_action")
    return _canceled(store, made, params.cancellation_reason)


def read(store: Store, identity: str, _params: Params | None = None) -> PaymentIntent:
    """A payment intent as it is now: an uncaptured one is canceled when its hold expires."""
    made = store.find(PaymentIntent, identity)
    if made is None:
        raise missing("payment_intent", identity, "intent")
    if made.status == "requires_capture" and made.created + HOLD_S < store.call.now:
        return _canceled(store, made, "automatic")
    if made.status == "processing" and not store.call.settings.captures_held:
        return _changed(store, made, status="succeeded")
    return made


def listing(store: Store, _id: str, params: Listing) -> list[PaymentIntent]:
    """One page and one more, newest first."""
    made = [intent for intent in store.all(PaymentIntent) if intent.created >= params.created.gte]
    if params.starting_after:
        ids = [intent.id for intent in made]
        if params.starting_after not in ids:
            raise missing("payment_intent", params.starting_after, "starting_after")
        made = made[ids.index(params.starting_after) + 1 :]
    return [read(store, intent.id) for intent in made[: params.limit + 1]]


def search(store: Store, _id: str, params: Search) -> list[PaymentIntent]:
    """Search by metadata; the index lags behind."""
    query = re.fullmatch(r"""metadata\[['"]([^'"]+)['"]\]:['"]([^'"]+)['"]""", params.query)
    if query is None:
        raise invalid("query", "We were unable to parse your search query.")
    indexed = [intent for intent in store.all(PaymentIntent) if intent.created + SEARCHABLE_AFTER_S <= store.call.now]
    return [read(store, intent.id) for intent in indexed if intent.metadata.get(query[1]) == query[2]][
        : params.limit + 1
    ]


def charge_of(store: Store, made: PaymentIntent) -> Charge:
    """The charge of a confirmed payment intent."""
    charge = store.find(Charge, made.latest_charge or "")
    if charge is None:
        raise StripeFailure(
            400,
            "payment_intent_unexpected_state",
            f"This PaymentIntent ({made.id}) does not have a successful charge to refund.",
        )
    return charge


def _canceled(store: Store, made: PaymentIntent, reason: str | None) -> PaymentIntent:
    if made.status == "requires_capture":
        store.call.record("undo", "hold", made.id, _money(made, made.amount))
    update = {
        "status": "canceled",
        "amount_capturable": 0,
        "canceled_at": int(store.call.now),
        "cancellation_reason": reason,
    }
    canceled = made.model_copy(update=update)
    store.put(canceled)
    return canceled


def _check_amount(amount: int, currency: str) -> None:
    if amount < _MINIMUM.get(currency, 1):
        raise invalid("amount", "Amount must be at least the minimum charge amount.", "amount_too_small")
    if amount % _STEP.get(currency, 1):
        raise invalid("amount", f"Invalid amount for {currency}: it must be a multiple of {_STEP[currency]}.")


def _money(made: PaymentIntent, amount: int) -> Money:
    return Money(amount=amount, currency=made.currency)
