"""The connection to Stripe: the account's key from the environment, and each error as an error type of tools.

::

    402, 400, 404 with Stripe's code            Refused: no effect
    400 idempotency_error                       KeyReused: the key was used with other parameters
    409, 429                                    ToolUnavailable, with a retry delay
    a 5xx that the key replays                  StoredFailure: the same key returns it for at least 24 hours
    other 5xx, no response                      ToolUnavailable: it may have had an effect

Source: https://docs.stripe.com/api/errors and https://docs.stripe.com/error-low-level.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager
from contextvars import ContextVar
from datetime import timedelta
from fractions import Fraction
from functools import lru_cache
from http import HTTPStatus
from typing import TypeVar

import stripe
from pydantic import Field, PositiveFloat, SecretStr
from pydantic_settings import BaseSettings, SettingsConfigDict
from stripe import PaymentIntent, Refund

from countermand.saga.model.errors import ToolRefused, ToolUnavailable
from countermand.saga.model.policy import Money
from countermand.saga.model.retries import parse_retry_after
from countermand.saga.model.toolset import bound

ResponseT = TypeVar("ResponseT")

RESPONSE_TIMEOUT = timedelta(seconds=8)
"""Timeout of one request; shorter than a tool's start-to-close, so that the tool can still report it."""

IN_USE_DELAY = timedelta(seconds=3)
"""Delay before a key that is in use is sent again; Stripe does not name one."""

_FACTORS = {
    # Without decimals, but sent with two.
    "isk": Fraction(100),
    "ugx": Fraction(100),
    # Two decimals by ISO 4217, none at Stripe.
    "mga": Fraction(1, 100),
}
_THREE_DECIMALS = frozenset({"bhd", "jod", "kwd", "omr", "tnd"})

Send = Callable[[str], Awaitable[ResponseT]]
"""Sends a request with the given idempotency key."""

TOMBSTONE = "countermand_tombstone"
"""The metadata field that marks a payment intent which was created only to use up an idempotency key."""

_KEYS = 5

KEY, CAPTURE_KEY, TOOL = "countermand_key", "countermand_capture_key", "countermand_tool"
"""The metadata fields with the keys of the steps that made a hold, a refund or a capture, and with the hold's tool."""


class StripeAccount(BaseSettings):
    """The account that tools charge for: ``STRIPE_API_KEY``, in the worker's environment only.

    Attributes:
        api_key: A secret or restricted key.
        api_base: The URL of Stripe's API.
        return_url: Where the customer lands after 3-D Secure. Without it, a card that requires this is declined.
        challenge_minutes: How long the customer has for it.
        webhook_secret: For ``countermand web``, which then needs a key that can read refunds.
    """

    # A key from a file may end with a line end: the HTTP client would reject it, and log it.
    model_config = SettingsConfigDict(
        env_prefix="STRIPE_", env_file=".env", extra="ignore", frozen=True, str_strip_whitespace=True
    )

    api_key: SecretStr = SecretStr("")
    api_base: str = "https://api.stripe.com"
    return_url: str = ""
    challenge_minutes: PositiveFloat = Field(default=15, le=24 * 60)
    webhook_secret: SecretStr = SecretStr("")


class Refused(ToolRefused):
    """Stripe refused the call; ``code`` is its error code."""

    def __init__(self, message: str, code: str | None) -> None:
        super().__init__(message)
        self.code = code


class KeyReused(ToolUnavailable):
    """The idempotency key was already used, with other parameters."""


class StoredFailure(ToolUnavailable):
    """The response of the key's first request was a server error, and the key will return nothing else."""


_account: ContextVar[Callable[[], StripeAccount]] = ContextVar("account", default=StripeAccount)


def use_account(account: Callable[[], StripeAccount]) -> AbstractContextManager[None]:
    """Return a context manager in which each request gets its account from ``account()``, not the environment."""
    return bound(_account, account)


def current_account() -> StripeAccount:
    """The account that requests are made for."""
    return _account.get()()


def client() -> stripe.StripeClient:
    """The SDK's client for the account.

    Raises:
        ToolRefused: No account is configured.
    """
    account = current_account()
    if not account.api_key:
        raise ToolRefused("no Stripe account: set STRIPE_API_KEY in the worker's environment")
    return _client(account.api_key.get_secret_value(), account.api_base, asyncio.get_running_loop())


@lru_cache(maxsize=8)
def _client(api_key: str, api_base: str, _loop: asyncio.AbstractEventLoop) -> stripe.StripeClient:
    """Create a client. It is cached per event loop, because its connections belong to that loop."""
    return stripe.StripeClient(
        api_key,
        base_addresses={"api": api_base},
        # Temporal retries, after asking whether an earlier attempt landed.
        max_network_retries=0,
        http_client=stripe.HTTPXClient(timeout=RESPONSE_TIMEOUT.total_seconds()),
    )


async def answered(response: Awaitable[ResponseT]) -> ResponseT:
    """Await a Stripe request, and convert its errors to ``ToolRefused`` or ``ToolUnavailable``."""
    try:
        return await response
    except stripe.AuthenticationError:
        # Stripe's message contains a part of the key.
        raise ToolRefused("Stripe rejected the API key: check STRIPE_API_KEY") from None
    except stripe.RateLimitError as error:
        delay = parse_retry_after(str((error.headers or {}).get("retry-after", "")))
        raise ToolUnavailable(_text(error), retry_after=delay) from None
    except stripe.IdempotencyError as error:
        raise _key_error(error) from None
    except (stripe.CardError, stripe.InvalidRequestError, stripe.PermissionError) as error:
        raise Refused(_text(error), error.code) from None
    except stripe.StripeError as error:
        raise _server_error(error) from None


def _key_error(error: stripe.StripeError) -> ToolUnavailable:
    if error.http_status == HTTPStatus.CONFLICT:
        return ToolUnavailable(_text(error), retry_after=IN_USE_DELAY)
    return KeyReused(_text(error))


def _server_error(error: stripe.StripeError) -> ToolUnavailable:
    if error.http_status == HTTPStatus.CONFLICT:
        return _key_error(error)
    replayed = (error.headers or {}).get("idempotent-replayed") == "true"
    return StoredFailure(_text(error)) if replayed else ToolUnavailable(_text(error))


def _text(error: stripe.StripeError) -> str:
    """Stripe's message for people, with the request's id for its support."""
    message = (error.user_message or type(error).__name__).split("\n")[0].removesuffix(".")
    return f"Stripe: {message}" + (f" (request {error.request_id})" if error.request_id else "")


# Amounts in Stripe's minor units, which differ from ISO 4217 for some currencies.
#
# Source: https://docs.stripe.com/currencies#minor-units.


def to_stripe(money: Money) -> int:
    """Convert an amount to Stripe's minor units.

    Raises:
        ToolRefused: Stripe can't charge this exact amount.
    """
    amount = money.amount * _FACTORS.get(money.currency, Fraction(1))
    if amount.denominator != 1 or (money.currency in _THREE_DECIMALS and amount % 10):
        raise ToolRefused(f"Stripe can't charge exactly {money}: round the amount")
    return int(amount)


def from_stripe(amount: int, currency: str) -> Money:
    """Convert an amount in Stripe's minor units to ``Money``."""
    return Money(amount=int(amount / _FACTORS.get(currency, Fraction(1))), currency=currency)


# Stripe's idempotency keys: one effect per step, however often and however late a call is repeated.
#
# Stripe stores the first response of a key for at least 24 hours, a 500 included, and then forgets the key. So a call
# that may have been made before is looked up first, and a step whose key is stuck with a 500 continues with the next
# key. Source: https://docs.stripe.com/api/idempotent_requests.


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


# What steps write into Stripe's objects.


def metadata_of(made: PaymentIntent | Refund, field: str) -> str | None:
    """A field of an object's metadata."""
    return made.metadata[field] if made.metadata and field in made.metadata else None
