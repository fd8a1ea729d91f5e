"""Stripe's idempotency keys: one effect per step, however often and however late a call is repeated.

Stripe stores the first response of a key for at least 24 hours, a 500 included, and then forgets the key. So a call
that may have been made before is looked up first, and a step whose key is stuck with a 500 continues with the next key.
Source: https://docs.stripe.com/api/idempotent_requests.
"""

from collections.abc import Awaitable, Callable, Iterator
from typing import TypeVar

from countermand.saga.model.errors import ToolRefused, ToolUnavailable
from countermand.tools.providers.stripe.connection import KeyReused, StoredFailure, answered, client

ResponseT = TypeVar("ResponseT")
Send = Callable[[str], Awaitable[ResponseT]]
"""Sends a request with the given idempotency key."""

TOMBSTONE = "countermand_tombstone"
"""The metadata of a payment intent that only occupies a key."""

_KEYS = 5


def _keys(key: str) -> Iterator[str]:
    """The keys of a step, in the order in which they are used."""
    yield key
    for number in range(2, _KEYS + 1):
        yield f"{key}:{number}"


async def send_once(key: str, send: Send[ResponseT], find: Callable[[], Awaitable[ResponseT | None]]) -> ResponseT:
    """Send a request that has at most one effect.

    Args:
        key: The step's key.
        send: Sends the request.
        find: Looks for its effect; called when a key is stuck with a server error.
    """
    for candidate in _keys(key):
        try:
            return await send(candidate)
        except StoredFailure:
            if (effect := await find()) is not None:
                return effect
    raise ToolUnavailable(f"Stripe failed {_KEYS} times for {key}")


async def close(key: str, amount: int, currency: str, send: Send[object]) -> None:
    """Make sure that no request with a step's key can have an effect from now on.

    A key that was never used is used up, by a payment intent without a payment method: Stripe then refuses the step's
    own request, which has other parameters. For a used key, the step's own request is repeated: it returns the stored
    response and has no effect, and it fails while the first request is still running.

    Raises:
        ToolUnavailable: A request is still running.
    """
    for candidate in _keys(key):
        try:
            await _occupy(candidate, amount, currency)
        except KeyReused:
            try:
                await send(candidate)
            except StoredFailure:
                continue
            except ToolRefused:
                pass
        return


async def _occupy(key: str, amount: int, currency: str) -> None:
    intents = client().v1.payment_intents
    intent = await answered(
        intents.create_async(
            {
                "amount": amount,
                "currency": currency,
                "allowed_payment_method_types": ["card"],
                "metadata": {TOMBSTONE: key},
            },
            {"idempotency_key": key},
        )
    )
    try:
        await answered(
            intents.cancel_async(intent.id, {"cancellation_reason": "abandoned"}, {"idempotency_key": f"{key}:closed"})
        )
    except ToolRefused:
        # An earlier attempt canceled it more than 24 hours ago.
        return
