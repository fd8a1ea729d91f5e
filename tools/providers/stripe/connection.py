"""The connection to Stripe: the account's key from the environment, and each error as an error type of tools.

::

    402, 400, 404 with Stripe's code            StripeRefused: no effect
    400 idempotency_error                       IdempotencyKeyReused: the key was used with other parameters
    409, 429                                    ToolUnavailable, with a retry delay
    a 5xx that the key replays                  ReplayedServerError: Stripe may still complete the request
    other 5xx, no response                      ToolUnavailable: it may have had an effect

Source: https://docs.stripe.com/api/errors and https://docs.stripe.com/error-low-level.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import timedelta
from fractions import Fraction
from functools import lru_cache
from http import HTTPStatus

import stripe
from pydantic import Field, PositiveFloat, SecretStr
from pydantic_settings import BaseSettings, SettingsConfigDict
from stripe import ListObject, PaymentIntent, Refund

from countermand.saga.model.default_timeouts import parse_retry_after
from countermand.saga.model.errors import ToolRefused, ToolUnavailable
from countermand.saga.model.idempotency_keys import parse_key
from countermand.saga.model.policy import Money
from countermand.saga.model.toolset import Toolset, application_accounts, toolset_for_account
from countermand.saga.model.types import StepContext

RESPONSE_TIMEOUT = timedelta(seconds=8)
"""Timeout of one request; shorter than the time limit of a tool's attempt, so that the tool can still report it."""

IN_USE_DELAY = timedelta(seconds=3)
"""Delay before a key that is in use is sent again; Stripe does not name one."""

_FACTORS = {
    # Without decimals, but sent with two.
    "isk": Fraction(100),
    "ugx": Fraction(100),
    # Two decimals by ISO 4217, none at Stripe.
    "mga": Fraction(1, 100),
}
"""Converts the minor units of ISO 4217 to Stripe's, where they differ. Source: https://docs.stripe.com/currencies."""

_THREE_DECIMALS = frozenset({"bhd", "jod", "kwd", "omr", "tnd"})
"""The currencies with three decimals, of which Stripe requires the last to be 0."""

KEY_FIELD = "countermand_key"
"""The metadata field with the key of the step that made a hold, or of the undo that made a refund."""

CAPTURE_KEY_FIELD = "countermand_capture_key"
"""The metadata field with the key of the step that captured a payment."""

TOOL_FIELD = "countermand_tool"
"""The metadata field with the name of the tool that made a hold."""


class StripeAccount(BaseSettings):
    """The account that tools charge for: ``STRIPE_API_KEY``, in the worker's environment only.

    Attributes:
        api_key: A secret or restricted key.
        api_base: The URL of Stripe's API.
        return_url: Where the customer lands after 3-D Secure. Without it, a card that requires this is declined.
        challenge_minutes: How long the customer has for 3-D Secure.
        webhook_secret: For ``countermand web``, which then needs a key that can read refunds.
    """

    # A key from a file may end with a newline: the HTTP client would reject it, and log it.
    model_config = SettingsConfigDict(
        env_prefix="STRIPE_", env_file=".env", extra="ignore", frozen=True, str_strip_whitespace=True
    )

    api_key: SecretStr = SecretStr("")
    api_base: str = "https://api.stripe.com"
    return_url: str = ""
    challenge_minutes: PositiveFloat = Field(default=15, le=24 * 60)
    webhook_secret: SecretStr = SecretStr("")


class StripeRefused(ToolRefused):
    """Stripe refused the call; ``code`` is its error code."""

    def __init__(self, message: str, code: str | None) -> None:
        super().__init__(message)
        self.code = code


class IdempotencyKeyReused(ToolUnavailable):
    """The idempotency key was already used, with other parameters."""


class ReplayedServerError(ToolUnavailable):
    """The response of the key's first request was a server error, and the key will return nothing else."""


def account_toolset(account: Callable[[], StripeAccount]) -> Toolset:
    """Return a toolset that makes the Stripe tools of its application call ``account`` for each request.

    Undos run in other processes too, so list the context variables that ``account`` reads in ``undo_context``.
    """
    return toolset_for_account(StripeAccount, account)


def current_account() -> StripeAccount:
    """The account that requests are made for."""
    get_account = application_accounts.get({}).get(StripeAccount, StripeAccount)
    return get_account()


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
        # The SDK must not retry. The saga does, after asking whether an earlier attempt landed.
        max_network_retries=0,
        http_client=stripe.HTTPXClient(timeout=RESPONSE_TIMEOUT.total_seconds()),
    )


async def with_tool_errors[ResponseT](response: Awaitable[ResponseT]) -> ResponseT:
    """Await a Stripe request, and convert its errors to ``ToolRefused`` or ``ToolUnavailable``."""
    try:
        return await response
    except stripe.AuthenticationError:
        # Stripe's message contains a part of the key.
        raise ToolRefused("Stripe rejected the API key: check STRIPE_API_KEY") from None
    except stripe.RateLimitError as error:
        headers = error.headers or {}
        delay = parse_retry_after(str(headers.get("retry-after", "")))
        raise ToolUnavailable(_text(error), retry_after=delay) from None
    except stripe.IdempotencyError as error:
        raise _key_error(error) from None
    except (stripe.CardError, stripe.InvalidRequestError, stripe.PermissionError) as error:
        raise StripeRefused(_text(error), error.code) from None
    except stripe.StripeError as error:
        raise _server_error(error) from None


async def all_items[ItemT: (PaymentIntent, Refund)](first_page: Awaitable[ListObject[ItemT]]) -> AsyncIterator[ItemT]:
    """Yield the items of all pages of a list, with the errors of ``with_tool_errors``."""
    page = await with_tool_errors(first_page)
    while page.data:
        for item in page.data:
            yield item
        page = await with_tool_errors(page.next_page_async())


def _key_error(error: stripe.StripeError) -> ToolUnavailable:
    """Tell a key whose first request is still running (409) from a key that was used with other parameters."""
    if error.http_status == HTTPStatus.CONFLICT:
        return ToolUnavailable(_text(error), retry_after=IN_USE_DELAY)
    return IdempotencyKeyReused(_text(error))


def _server_error(error: stripe.StripeError) -> ToolUnavailable:
    """Convert an error after which the request may have had an effect."""
    if error.http_status == HTTPStatus.CONFLICT:
        # The key is in use, although the SDK has not raised this as an ``IdempotencyError``.
        return _key_error(error)
    headers = error.headers or {}
    if headers.get("idempotent-replayed") == "true":
        return ReplayedServerError(_text(error))
    return ToolUnavailable(_text(error))


def _text(error: stripe.StripeError) -> str:
    """The first line of Stripe's message for people, with the request's id, which Stripe's support asks for."""
    message = error.user_message or type(error).__name__
    first_line = message.split("\n")[0].removesuffix(".")
    if error.request_id:
        return f"Stripe: {first_line} (request {error.request_id})"
    return f"Stripe: {first_line}"


def to_stripe(money: Money) -> int:
    """Convert an amount to Stripe's minor units.

    Raises:
        ToolRefused: Stripe can't charge this exact amount.
    """
    amount = money.amount * _FACTORS.get(money.currency, Fraction(1))
    is_fractional = amount.denominator != 1
    uses_third_decimal = money.currency in _THREE_DECIMALS and amount % 10 != 0
    if is_fractional or uses_third_decimal:
        raise ToolRefused(f"Stripe can't charge exactly {money}: round the amount")
    return int(amount)


def from_stripe(amount: int, currency: str) -> Money:
    """Convert an amount in Stripe's minor units to ``Money``."""
    return Money(amount=int(amount / _FACTORS.get(currency, Fraction(1))), currency=currency)


def metadata_of(made: PaymentIntent | Refund, field: str) -> str | None:
    """Return a field of an object's metadata, or None if the object lacks that field."""
    if made.metadata and field in made.metadata:
        return made.metadata[field]
    return None


def is_key_of_saga(key: str | None, call: StepContext) -> bool:
    """Whether a key from an object's metadata belongs to any step of the call's saga."""
    # The keys are compared, since the repair of an orphan may not know its saga's id.
    other = parse_key(key or "")
    own = parse_key(call.key)
    if other is None or own is None:
        return False
    return other.saga_digest == own.saga_digest and other.execution == own.execution
