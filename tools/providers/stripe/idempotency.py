"""Stripe's idempotency keys: one effect per step, however often and however late a call is repeated.

Stripe stores the first response of a key for at least 24 hours, a 500 included, and then drops the key. So a call that
may have been made before is looked up first.

A key that is stuck with a 500 says nothing about its request, which Stripe may complete at any later time. So only a
request that can't have its effect twice continues with another key.
Source: https://docs.stripe.com/api/idempotent_requests and https://docs.stripe.com/error-low-level.
"""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress

from countermand.saga.model.errors import ToolRefused, ToolUnavailable
from countermand.saga.model.idempotency_keys import derive_key
from countermand.tools.providers.stripe.connection import (
    IdempotencyKeyReused,
    ReplayedServerError,
    client,
    with_tool_errors,
)

type Send[ResponseT] = Callable[[str], Awaitable[ResponseT]]
"""Sends a request with the given idempotency key."""

type Find[ResponseT] = Callable[[], Awaitable[ResponseT | None]]
"""Looks for the effect of a request whose key is stuck with a server error."""

TOMBSTONE = "countermand_tombstone"
"""The metadata field that marks a payment intent which was created only to use up an idempotency key."""

_KEYS_PER_STEP = 5


def _keys(step_key: str) -> Iterator[str]:
    """Yield the idempotency keys of a step, in the order in which they are used."""
    yield step_key
    for number in range(2, _KEYS_PER_STEP + 1):
        yield derive_key(step_key, str(number))


async def create_once[ResponseT](key: str, send: Send[ResponseT], find: Find[ResponseT]) -> ResponseT:
    """Send a request that would have another effect with another key, such as a hold.

    Raises:
        ReplayedServerError: The key is stuck, and the request's effect does not show, or not yet.
    """
    try:
        return await send(key)
    except ReplayedServerError:
        effect = await find()
        if effect is None:
            raise
        return effect


async def change_once[ResponseT](key: str, send: Send[ResponseT], find: Find[ResponseT]) -> ResponseT:
    """Send a request that a payment takes only once, whatever its key: a capture, a cancellation or a full refund."""
    for candidate in _keys(key):
        with suppress(ReplayedServerError):
            return await create_once(candidate, send, find)
    raise ToolUnavailable(f"Stripe failed {_KEYS_PER_STEP} times for {key}")


async def fence(key: str, amount: int, currency: str, send: Send[object]) -> bool:
    """Make sure that Stripe accepts no further request with a step's key.

    An undo calls this if the step's outcome is unknown: the step's request may still be on its way to Stripe.

    Args:
        key: The step's key.
        amount: An amount that Stripe accepts, in its minor units. Nothing is charged.
        currency: The currency of that amount.
        send: Sends the step's own request.

    Returns:
        Whether a request of the step has ended with a server error, and so may still have its effect.

    Raises:
        ToolUnavailable: A request is still running.
    """
    has_stuck_key = False
    for candidate in _keys(key):
        if await _use_up(candidate, amount, currency) or not await _is_stuck(candidate, send):
            # A step moves to its next key only after a stored 500, so it will use no later one.
            break
        has_stuck_key = True
    return has_stuck_key


async def _is_stuck(used_key: str, send: Send[object]) -> bool:
    """Whether Stripe has stored a server error for a key that the step has used.

    Repeating the step's request has no effect, because Stripe returns the stored response. While the first request is
    still running, the repeat raises ``ToolUnavailable``, and the undo is tried again later.
    """
    try:
        await send(used_key)
    except ReplayedServerError:
        return True
    except ToolRefused:
        # The stored response is a refusal, such as a declined card.
        return False
    return False


async def _use_up(key: str, amount: int, currency: str) -> bool:
    """Use up a key with a payment intent that has no payment method, and cancel that intent.

    Stripe then refuses the step's own request, because that has the same key with other parameters.

    Returns:
        False if the step's own request has used the key first.
    """
    intents = client().v1.payment_intents
    try:
        intent = await with_tool_errors(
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
    except IdempotencyKeyReused:
        return False
    except ReplayedServerError:
        # An earlier attempt has got a 500, which uses the key up just as well.
        return True

    # The intent can't charge anything, so it may stay if Stripe won't cancel it.
    with suppress(ToolRefused, ReplayedServerError):
        await with_tool_errors(
            intents.cancel_async(
                intent.id, {"cancellation_reason": "abandoned"}, {"idempotency_key": derive_key(key, "closed")}
            )
        )
    return True
