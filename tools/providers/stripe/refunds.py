"""Refunds: an undo is done only once its refund has succeeded. Source: https://docs.stripe.com/refunds.

A refund can stay pending for days, and its undo is called again to check on it. By then Stripe has dropped the
idempotency key. So each refund carries the undo's key in its metadata, and every attempt looks for that refund first.
"""

from collections.abc import Iterable
from datetime import timedelta

from stripe import Refund

from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.idempotency_keys import of_same_step
from countermand.saga.model.pending import Pending
from countermand.saga.model.types import StepContext, UndoResult
from countermand.tools.providers.stripe.connection import (
    KEY_FIELD,
    StripeRefused,
    all_items,
    client,
    is_key_of_saga,
    metadata_of,
    with_tool_errors,
)
from countermand.tools.providers.stripe.idempotency import change_once

_SETTLES_WITHIN = timedelta(days=30)


async def refund_once(call: StepContext, payment_id: str) -> UndoResult | Pending:
    """Refund what is left of a payment, once, also if the first attempt was made more than 24 hours ago.

    Raises:
        ToolRefused: The refund has failed.
    """
    earlier = await _list_refunds(payment_id)
    refund = _own_refund(earlier, call)

    # A hold and its capture are two steps with one payment, and the undo of each would refund it.
    if refund is None and any(_is_of_another_step(other, call) for other in earlier):
        # This also applies if that refund has failed: a person may have paid the customer another way by now.
        return UndoResult(effective=False, detail="another step of the saga answers for its refund")

    try:
        refund = refund or await _create_refund(call, payment_id)
    except StripeRefused as refused:
        if refused.code != "charge_already_refunded":
            raise
        return await _outcome_of_foreign_refunds(payment_id)

    if failure := failure_of(refund):
        raise ToolRefused(failure)
    if refund.status == "succeeded":
        return UndoResult(effective=True, detail=f"refund {refund.id} succeeded")
    return _pending(refund)


def failure_of(refund: Refund) -> str:
    """Say why a refund will never reach the customer. The text is empty if the refund has succeeded, or still may."""
    if refund.status not in {"failed", "canceled"}:
        return ""
    reason = getattr(refund, "failure_reason", "canceled")
    return f"refund {refund.id} failed ({reason}): pay the customer another way"


async def _create_refund(call: StepContext, payment_id: str) -> Refund:
    async def send(key: str) -> Refund:
        request = client().v1.refunds.create_async(
            {"payment_intent": payment_id, "metadata": {KEY_FIELD: call.key}}, {"idempotency_key": key}
        )
        return await with_tool_errors(request)

    async def find() -> Refund | None:
        return _own_refund(await _list_refunds(payment_id), call)

    return await change_once(call.key, send, find)


async def _outcome_of_foreign_refunds(payment_id: str) -> UndoResult | Pending:
    """End an undo whose payment was refunded by someone else. If that refund can still fail, the undo waits for it."""
    for refund in await _list_refunds(payment_id):
        if refund.status != "succeeded" and not failure_of(refund):
            return _pending(refund)
    return UndoResult(effective=False, detail="it was already refunded")


async def _list_refunds(payment_id: str) -> list[Refund]:
    refunds = client().v1.refunds.list_async({"payment_intent": payment_id, "limit": 100})
    return [refund async for refund in all_items(refunds)]


def _own_refund(refunds: Iterable[Refund], call: StepContext) -> Refund | None:
    """Return the refund that an attempt of this undo has created, if there is one."""
    return next((refund for refund in refunds if metadata_of(refund, KEY_FIELD) == call.key), None)


def _is_of_another_step(refund: Refund, call: StepContext) -> bool:
    """Whether the undo of another step of the call's saga has created a refund."""
    key = metadata_of(refund, KEY_FIELD) or ""
    return is_key_of_saga(key, call) and not of_same_step(key, call.step_key)


def _pending(refund: Refund) -> Pending:
    return Pending(reference=refund.id, deadline=_SETTLES_WITHIN, message=f"refund {refund.id} ({refund.status})")
