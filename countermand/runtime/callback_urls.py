"""Callback URLs. Each authorizes completions of one call or undo, and nothing else."""

import base64
import hmac

from countermand.saga.model.errors import ToolRefused
from countermand.settings import Settings

CALLBACKS = "/callbacks/"

_MIN_SECRET = 32


def callback_url(key: str, settings: Settings | None = None) -> str:
    """The URL to which a provider posts how a pending request has ended. Treat it as a secret.

    Args:
        key: The idempotency key of the call or the undo: ``call.key``.
        settings: With ``callback_base_url`` and ``callback_secret``; by default from the environment.

    Raises:
        ToolRefused: One of these settings is missing, so get the URL before you send the request.
    """
    settings = settings or Settings()
    secret = settings.callback_secret.get_secret_value()
    if not settings.callback_base_url or len(secret) < _MIN_SECRET:
        raise ToolRefused(
            f"set COUNTERMAND_CALLBACK_BASE_URL, and COUNTERMAND_CALLBACK_SECRET ({_MIN_SECRET}+ characters)"
        )
    named = base64.urlsafe_b64encode(key.encode()).decode().rstrip("=")
    return f"{settings.callback_base_url.rstrip('/')}{CALLBACKS}{named}.{_signature(named, secret)}"


def key_in(token: str, secret: str) -> str | None:
    """Verify the last part of a callback URL and return the idempotency key in it; None if the signature is invalid."""
    named, _, signature = token.partition(".")
    if (
        len(secret) < _MIN_SECRET
        or not token.isascii()
        or not hmac.compare_digest(signature, _signature(named, secret))
    ):
        return None
    return base64.urlsafe_b64decode(f"{named}==").decode()


def _signature(named: str, secret: str) -> str:
    return hmac.new(secret.encode(), f"countermand callback {named}".encode(), "sha256").hexdigest()
