"""Payment provider: authorize, capture, void and refund, by Stripe's documented rules."""

from sqlalchemy import or_, select
from sqlalchemy.orm import Mapped, Session, mapped_column

from order_desk.world.cards import CARDS
from order_desk.world.database import Base, ResourceRow
from order_desk.world.errors import ApiError
from order_desk.world.idempotency import probe
from order_desk.world.ledger import ActiveEffect, Direction, LedgerRow
from order_desk.world.models.common import Money, ProbeRequest, Undo, UndoResponse
from order_desk.world.models.payments import (
    Authorize,
    Capture,
    Payment,
    PaymentsState,
    Refund,
    RefundAnswer,
)
from order_desk.world.operations import (
    Call,
    Provider,
    all_rows,
    by_id,
    by_own_id,
    effect,
    get_and_list,
    read,
    resource_id,
    undo_target,
)

AUTHORIZATION_LIFETIME_S = 7 * 86_400
"""How long an online card authorization lasts. Source: https://stripe.com/blog/auth-capture."""


class PaymentRow(ResourceRow, kw_only=True):
    """A payment, from authorization to refunds."""

    __tablename__ = "payments"

    status: Mapped[str]
    amount: Mapped[int]
    amount_captured: Mapped[int] = mapped_column(default=0)
    amount_refunded: Mapped[int] = mapped_column(default=0)
    currency: Mapped[str]
    token: Mapped[str]
    reference: Mapped[str]
    capture_key: Mapped[str | None] = mapped_column(unique=True, default=None)

    @property
    def refundable(self) -> int:
        """The captured amount that is not refunded, in minor units."""
        return self.amount_captured - self.amount_refunded


class OrderRow(Base, kw_only=True):
    """The order that a payment belongs to."""

    __tablename__ = "payment_orders"

    payment_id: Mapped[str] = mapped_column(primary_key=True)
    order: Mapped[str] = mapped_column("order_id", index=True)


class RefundRow(ResourceRow, kw_only=True):
    """A refund; its status changes to ``turns_to`` at ``turns_at``."""

    __tablename__ = "refunds"

    payment_id: Mapped[str] = mapped_column(index=True)
    amount: Mapped[int]
    currency: Mapped[str]
    status: Mapped[str]
    turns_to: Mapped[str | None] = mapped_column(default=None)
    turns_at: Mapped[float | None] = mapped_column(default=None, index=True)


def authorize(call: Call, body: Authorize) -> Payment:
    """Authorize an amount on a card, or decline as documented for the test card."""
    card = CARDS.get(body.token)
    if card is None:
        raise ApiError(400, "resource_missing", f"token: unknown card token {body.token[:80]!r}.")
    if card.code is not None:
        raise ApiError(
            402,
            card.code,
            f"The card was declined: {card.decline_code or card.code}. Use another card.",
            type="card_error",
            decline_code=card.decline_code,
        )
    if (existing := _existing_payment(call, body)) is not None:
        raise ApiError(
            400,
            "order_already_paid",
            f"Payment {existing.id} is {existing.status} for {body.reference!r}. Void or refund it first.",
        )
    row = PaymentRow(
        id=resource_id("pay", call),
        key=call.key,
        created_at=call.now,
        status="authorized",
        amount=body.amount,
        currency=body.currency,
        token=body.token,
        reference=body.reference,
    )
    call.session.add(row)
    if body.order:
        call.session.add(OrderRow(payment_id=row.id, order=body.order))
    call.record("do", "payment", row.id, Money(amount=row.amount, currency=row.currency))
    return Payment.model_validate(row)


def capture(call: Call, body: Capture) -> Payment:
    """Capture an authorized payment, once; any remaining amount is released."""
    row = by_own_id(call, PaymentRow, "payment", body.payment_id)
    if row.status == "captured":
        raise ApiError(400, "charge_already_captured", f"Payment {row.id} has already been captured.")
    if row.status == "expired":
        raise ApiError(400, "charge_expired_for_capture", f"The authorization of payment {row.id} has expired.")
    if row.status != "authorized":
        raise _unexpected_state(row)
    amount = body.amount or row.amount
    if amount > row.amount:
        raise ApiError(400, "amount_too_large", f"amount: {amount} is more than the authorized {row.amount}.")
    row.status, row.amount_captured, row.capture_key = "captured", amount, call.key
    call.record("do", "capture", row.id, Money(amount=amount, currency=row.currency))
    return Payment.model_validate(row)


def void(call: Call, body: Undo) -> UndoResponse[Payment]:
    """Void an authorization. A captured payment can't be voided, only refunded."""
    row = undo_target(call, PaymentRow, "payment", body)
    if row is None:
        return UndoResponse[Payment](outcome="noop", result=None)
    if row.status != "authorized":
        if body.id is not None:
            raise _unexpected_state(row)
        if row.refundable:
            raise ApiError(400, "payment_captured", f"Payment {row.id} is captured: refund it instead.")
        return UndoResponse[Payment](outcome="noop", result=Payment.model_validate(row))
    row.status = "voided"
    call.record("undo", "payment", row.id, Money(amount=row.amount, currency=row.currency))
    return UndoResponse[Payment](outcome="done", result=Payment.model_validate(row))


def refund(call: Call, body: Refund) -> UndoResponse[RefundAnswer]:
    """Refund the remaining amount; by payment id also a part of it. Refunds always go to the charged card."""
    row = _payment_to_refund(call, body)
    if row is None:
        return UndoResponse[RefundAnswer](outcome="noop", result=None)
    if row.status == "authorized":
        raise ApiError(400, "payment_not_captured", f"Payment {row.id} is not captured: void it instead.")
    if not row.refundable:
        if body.original_key is not None:
            return UndoResponse[RefundAnswer](outcome="noop", result=None)
        if row.status != "captured":
            raise _unexpected_state(row)
        raise ApiError(400, "charge_already_refunded", f"Payment {row.id} has already been refunded.")
    amount = body.amount or row.refundable
    if amount > row.refundable:
        raise ApiError(400, "amount_too_large", f"amount: {amount} is more than the remaining {row.refundable}.")
    created = RefundRow(
        id=resource_id("re", call),
        key=call.key,
        created_at=call.now,
        payment_id=row.id,
        amount=amount,
        currency=row.currency,
        status="succeeded",
    )
    refund_outcome = CARDS[row.token].refund
    if refund_outcome == "fails_later":
        created.turns_to, created.turns_at = "failed", call.now + call.settings.refund_delay_s
    elif refund_outcome == "succeeds_later" or call.settings.refunds_held:
        created.status, created.turns_to = "pending", "succeeded"
        created.turns_at = call.now + (call.settings.refund_delay_s if refund_outcome == "succeeds_later" else 0)
    row.amount_refunded += amount
    call.session.add(created)
    call.record("undo", "capture", row.id, Money(amount=amount, currency=row.currency))
    return UndoResponse[RefundAnswer](outcome="done", result=RefundAnswer.model_validate(created))


def settle(call: Call) -> None:
    """Apply changes that are due: refunds complete or fail, authorizations expire. Both are recorded in the ledger."""
    for due in call.session.scalars(select(RefundRow).where(RefundRow.turns_at <= call.now)):
        if due.turns_to == "succeeded" and call.settings.refunds_held:
            continue
        if due.turns_to == "failed":
            row = by_id(call, PaymentRow, "payment", due.payment_id)
            row.amount_refunded -= due.amount
            _record_automatic(call, "refund_failed", "do", row, due.amount)
        due.status, due.turns_to, due.turns_at = due.turns_to or due.status, None, None
    expired = PaymentRow.created_at <= call.now - AUTHORIZATION_LIFETIME_S
    for row in call.session.scalars(select(PaymentRow).where(PaymentRow.status == "authorized", expired)):
        row.status = "expired"
        _record_automatic(call, "expired", "undo", row, row.amount)


def tables(session: Session) -> PaymentsState:
    """All of the provider's tables."""
    return PaymentsState(
        payments=[Payment.model_validate(row) for row in all_rows(session, PaymentRow)],
        refunds=[RefundAnswer.model_validate(row) for row in all_rows(session, RefundRow)],
    )


def active_effects(session: Session) -> list[ActiveEffect]:
    """Payments with an authorized amount, or with a captured amount that is not refunded."""
    effects: list[ActiveEffect] = []
    for row in all_rows(session, PaymentRow):
        amount = row.amount if row.status == "authorized" else row.refundable
        if amount:
            effects.append(
                ActiveEffect(
                    provider="payments", kind="payment", id=row.id, key=row.key, amount=amount, currency=row.currency
                )
            )
    return effects


def _existing_payment(call: Call, body: Authorize) -> PaymentRow | None:
    """The payment for the same order and reference that is authorized, or captured and not fully refunded."""
    if not body.order:
        return None
    paid = PaymentRow.amount_captured > PaymentRow.amount_refunded
    return call.session.scalar(
        select(PaymentRow)
        .join(OrderRow, OrderRow.payment_id == PaymentRow.id)
        .where(OrderRow.order == body.order, PaymentRow.reference == body.reference)
        .where(or_(PaymentRow.status == "authorized", paid))
        .limit(1)
    )


def _payment_to_refund(call: Call, body: Refund) -> PaymentRow | None:
    """The payment to refund: named by id, or by the key of its capture or authorization."""
    if body.original_key is not None:
        captured = call.session.scalar(select(PaymentRow).where(PaymentRow.capture_key == body.original_key))
        if captured is not None:
            return captured
    return undo_target(call, PaymentRow, "payment", body)


def _unexpected_state(row: PaymentRow) -> ApiError:
    return ApiError(400, "payment_intent_unexpected_state", f"Payment {row.id} is {row.status}.")


def _record_automatic(call: Call, event: str, direction: Direction, row: PaymentRow, amount: int) -> None:
    """Record a change that the provider made without a call."""
    call.session.add(
        LedgerRow(
            at=call.now,
            provider="payments",
            operation=f"payments.{event}",
            kind="capture" if direction == "do" else "payment",
            id=row.id,
            key=None,
            direction=direction,
            amount=amount,
            currency=row.currency,
        )
    )


PROVIDER = Provider(
    name="payments",
    operations=(
        effect("payments.authorize", Authorize, authorize),
        effect("payments.capture", Capture, capture),
        effect("payments.void", Undo, void, undoes=("payments.authorize",)),
        effect("payments.refund", Refund, refund, undoes=("payments.capture", "payments.authorize")),
        *get_and_list("payments", "payment", PaymentRow, Payment),
        *get_and_list("payments", "refund", RefundRow, RefundAnswer),
        read("payments.probe", ProbeRequest, probe),
    ),
    active_effects=active_effects,
    settle=settle,
)
