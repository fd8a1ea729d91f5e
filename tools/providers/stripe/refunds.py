"""Refunds: done only once they have succeeded. Source: https://docs.stripe.com/refunds."""

from datetime import timedelta

from stripe import Refund

from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.pending import Pending
from countermand.saga.model.types import StepContext, Undone
from countermand.tools.providers.stripe.connection import Refused, answered, client
from countermand.tools.providers.stripe.keys import send_once
from countermand.tools.providers.stripe.metadata import KEY, metadata_of

_SETTLES_WITHIN = timedelta(days=30)


async def refund_once(call: StepContext, payment_id: str) -> Undone | Pending:
    """Refund what is left of a payment, once, also if the first attempt was made more than 24 hours ago.

    Raises:
        ToolRefused: The refund has failed.
    """
    api = client().v1.refunds

    async def listed() -> list[Refund]:
        page = await answered(api.list_async({"payment_intent": payment_id, "limit": 100}))
        return [refund async for refund in page.auto_paging_iter()]

    def own(refunds: list[Refund]) -> Refund | None:
        return next((refund for refund in refunds if metadata_of(refund, KEY) == call.key), None)

    async def find() -> Refund | None:
        return own(await listed())

    async def send(key: str) -> Refund:
        return await answered(
            api.create_async({"payment_intent": payment_id, "metadata": {KEY: call.key}}, {"idempotency_key": key})
        )

    earlier = await listed()
    if own(earlier) is None and any(_is_of_another_step(refund, call) for refund in earlier):
        # Also if it has failed: a person may have paid the customer another way by now.
        return Undone(effective=False, detail="another step of the saga answers for its refund")
    try:
        refund = own(earlier) or await send_once(call.key, send, find)
    except Refused as refused:
        if refused.code != "charge_already_refunded":
            raise
        unsettled = (
            _awaited(other) for other in await listed() if other.status != "succeeded" and not failure_of(other)
        )
        return next(unsettled, Undone(effective=False, detail="it was already refunded"))
    if failure := failure_of(refund):
        raise ToolRefused(failure)
    return (
        Undone(effective=True, detail=f"refund {refund.id} succeeded")
        if refund.status == "succeeded"
        else _awaited(refund)
    )


def failure_of(refund: Refund) -> str:
    """Why a refund will never reach the customer; empty if it has, or still may."""
    if refund.status not in {"failed", "canceled"}:
        return ""
    return f"refund {refund.id} failed ({getattr(refund, 'failure_reason', 'canceled')}): pay the customer another way"


def _awaited(refund: Refund) -> Pending:
    return Pending(reference=refund.id, deadline=_SETTLES_WITHIN, message=f"refund {refund.id} ({refund.status})")


def _is_of_another_step(refund: Refund, call: StepContext) -> bool:
    key = metadata_of(refund, KEY) or ""
    return key.startswith(f"{call.saga_id}:{call.execution}:") and not key.startswith(f"{call.step_key}:")
