"""Callback URLs, at which a provider reports the result of a request that it has accepted as pending.

The provider does not sign in, so the URL itself is the credential. It ends in ``<idempotency key>.<signature>``, and so
lets its holder complete one call or undo, and nothing else.
"""

import base64
import hmac

from countermand.saga.model.errors import ToolRefused
from countermand.settings import Settings

CALLBACKS = "/callbacks/"

_MIN_SECRET_LENGTH = 32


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
    if not settings.callback_base_url or len(secret) < _MIN_SECRET_LENGTH:
        raise ToolRefused(
            f"set COUNTERMAND_CALLBACK_BASE_URL, and COUNTERMAND_CALLBACK_SECRET ({_MIN_SECRET_LENGTH}+ characters)"
        )

    encoded_key = base64.urlsafe_b64encode(key.encode()).decode().rstrip("=")
    token = f"{encoded_key}.{_signature(encoded_key, secret)}"
    return f"{settings.callback_base_url.rstrip('/')}{CALLBACKS}{token}"


def key_in(token: str, secret: str) -> str | None:
    """Verify the last part of a callback URL and return the idempotency key in it; None if the signature is invalid."""
    if len(secret) < _MIN_SECRET_LENGTH:
        # Anyone could sign with an empty or guessable secret.
        return None
    if not token.isascii():
        # ``compare_digest`` would raise an error.
        return None

    encoded_key, _, signature = token.partition(".")
    if not hmac.compare_digest(signature, _signature(encoded_key, secret)):
        return None
    # The URL omits the padding, and the decoder ignores any surplus.
    return base64.urlsafe_b64decode(f"{encoded_key}==").decode()


def _signature(encoded_key: str, secret: str) -> str:
    return hmac.new(secret.encode(), f"countermand callback {encoded_key}".encode(), "sha256").hexdigest()
