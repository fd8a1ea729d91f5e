"""Stripe's idempotency keys: one effect per step, however often and however late a call is repeated.

Stripe stores the first response of a key for at least 24 hours, a 500 included, and then drops the key. So a call that
may have been made before is looked up first. And a step whose key is stuck with a 500 continues with a key that is
derived from it, but only if it finds no effect of the failed request.
Source: https://docs.stripe.com/api/idempotent_requests.
"""

from collections.abc import Awaitable, Callable, Iterator
from typing import TypeVar

from countermand.saga.model.errors import ToolRefused, ToolUnavailable
from countermand.saga.model.idempotency_keys import derive_key
from countermand.tools.providers.stripe.connection import (
    IdempotencyKeyReused,
    ReplayedServerError,
    client,
    with_tool_errors,
)

ResponseT = TypeVar("ResponseT")

Send = Callable[[str], Awaitable[ResponseT]]
"""Sends a request with the given idempotency key."""

TOMBSTONE = "countermand_tombstone"
"""The metadata field that marks a payment intent which was created only to use up an idempotency key."""

_KEYS_PER_STEP = 5


def _keys(step_key: str) -> Iterator[str]:
    """Yield the idempotency keys of a step, in the order in which they are used."""
    yield step_key
    for number in range(2, _KEYS_PER_STEP + 1):
        yield derive_key(step_key, str(number))


async def send_once(key: str, send: Send[ResponseT], find: Callable[[], Awaitable[ResponseT | None]]) -> ResponseT:
    """Send a request that has at most one effect.

    Args:
        key: The step's key.
        send: Sends the request.
        find: Looks for the request's effect; called when a key is stuck with a server error.
    """
    for candidate in _keys(key):
        try:
            return await send(candidate)
        except ReplayedServerError:
            # Despite its 500, the request may have had its effect, which the next key would repeat.
            effect = await find()
            if effect is not None:
                return effect
    raise ToolUnavailable(f"Stripe failed {_KEYS_PER_STEP} times for {key}")


async def fence(key: str, amount: int, currency: str, send: Send[object]) -> None:
    """Make sure that no request with a step's key can have an effect from now on.

    An undo calls this if the step's outcome is unknown: the step's request may still be on its way to Stripe.

    Args:
        key: The step's key.
        amount: An amount that Stripe accepts, in its minor units. Nothing is charged.
        currency: The currency of that amount.
        send: Sends the step's own request.

    Raises:
        ToolUnavailable: A request is still running.
    """
    for candidate in _keys(key):
        try:
            await _use_up(candidate, amount, currency)
        except IdempotencyKeyReused:
            # The step's request has reached Stripe. If it is stuck, the step may have continued with the next key.
            if await _is_stuck(candidate, send):
                continue
        # The step moves to its next key only after a stored 500, so it will use no later one.
        return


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


async def _use_up(key: str, amount: int, currency: str) -> None:
    """Use up a key with a payment intent that has no payment method, and cancel that intent.

    Stripe then refuses the step's own request, because that has the same key with other parameters.

    Raises:
        IdempotencyKeyReused: The step's own request has used the key first.
    """
    intents = client().v1.payment_intents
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
    try:
        await with_tool_errors(
            intents.cancel_async(
                intent.id, {"cancellation_reason": "abandoned"}, {"idempotency_key": derive_key(key, "closed")}
            )
        )
    except ToolRefused:
        # An earlier attempt canceled the intent more than 24 hours ago, so Stripe no longer replays that response.
        return
