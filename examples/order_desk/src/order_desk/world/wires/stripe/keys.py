"""Stripe's idempotency keys. Source: https://docs.stripe.com/api/idempotent_requests.

The first response is stored once the execution has begun, errors and 500s included. The same key with other parameters,
or at another endpoint, is an error. Keys are removed after 24 hours; after that, the same key is a new request.
"""

from order_desk.world.idempotency import RawResponse
from order_desk.world.operations import Call
from order_desk.world.wires.store import StripeKeyRow
from order_desk.world.wires.stripe.errors import StripeFailure

KEPT_S = 24 * 60 * 60
MAX_LENGTH = 255


def stored_response(call: Call, fingerprint: str) -> RawResponse | None:
    """The response of the first request with this key, or None if the key is new.

    Raises:
        StripeFailure: The key was used with other parameters.
    """
    row = call.session.get(StripeKeyRow, call.key)
    if row is None:
        return None
    if row.created_at + KEPT_S < call.now:
        call.session.delete(row)
        call.session.flush()
        return None
    if row.fingerprint != fingerprint:
        raise reused(call.key)
    headers = {"Idempotent-Replayed": "true", "Stripe-Should-Retry": "false"}
    return RawResponse(status=row.status, content=row.content, headers=headers)


def store_response(call: Call, fingerprint: str, response: RawResponse) -> None:
    """Store the first response."""
    call.session.add(
        StripeKeyRow(
            key=call.key,
            fingerprint=fingerprint,
            created_at=call.now,
            status=response.status,
            content=response.content,
        )
    )


def reused(key: str) -> StripeFailure:
    """The error for a key that was used with other parameters."""
    return StripeFailure(
        400,
        None,
        "Keys for idempotent requests can only be used with the same parameters they were first used with. Try using a "
        f"key other than '{key}' if you meant to execute a different request.",
        type="idempotency_error",
        stored=False,
    )


def in_use(key: str) -> StripeFailure:
    """The error for a key whose first request has not ended."""
    return StripeFailure(
        409,
        "idempotency_key_in_use",
        f"There is currently another in-progress request using this idempotent key (that probably means you submitted "
        f"twice, and the other request is still going through): {key}. Please try again later.",
        type="idempotency_error",
        stored=False,
    )
