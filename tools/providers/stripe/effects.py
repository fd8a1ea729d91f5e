"""The effects at Stripe, for ``countermand saga reconcile``."""

import time
from collections.abc import AsyncIterator
from datetime import timedelta

from stripe import Charge, PaymentIntent

from countermand.saga.model.options import EffectStatus, ListedEffect
from countermand.saga.recovery.namespace import RETENTION_AT_LEAST
from countermand.tools.providers.stripe.connection import (
    CAPTURE_KEY,
    KEY,
    TOOL,
    answered,
    client,
    from_stripe,
    metadata_of,
)
from countermand.tools.providers.stripe.payments import failure_of

_REFUNDS_FAIL_WITHIN = timedelta(days=67)
"""30 days to settle, 30 for a bank to return the money, and a week until the next comparison."""


async def list_holds(tool: str) -> list[ListedEffect]:
    """The payments that a tool authorized; a captured one is passed on to its capture until it is refunded."""
    return [
        _effect(intent, KEY, intent.amount, captured=intent.status == "succeeded")
        async for intent, left in _payments(KEY)
        if metadata_of(intent, TOOL) == tool and (intent.status == "requires_capture" or left)
    ]


async def list_captures() -> list[ListedEffect]:
    """The payments that steps captured, with what was not refunded."""
    return [_effect(intent, CAPTURE_KEY, left) async for intent, left in _payments(CAPTURE_KEY) if left]


async def _payments(key: str) -> AsyncIterator[tuple[PaymentIntent, int]]:
    """The payments of steps, and the amounts that the customers have paid."""
    async for intent in _recent_or_not_refunded():
        if metadata_of(intent, key):
            charge = intent.latest_charge
            yield intent, charge.amount_captured - charge.amount_refunded if isinstance(charge, Charge) else 0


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
