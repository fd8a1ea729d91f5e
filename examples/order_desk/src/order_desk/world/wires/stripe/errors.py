"""Stripe's errors. Source: https://docs.stripe.com/error-codes."""

from pydantic import JsonValue


class StripeFailure(Exception):
    """A request that fails.

    Args:
        status: The HTTP status.
        code: Stripe's error code.
        message: For people.
        type: Stripe's error type.
        stored: Whether the execution had begun, so that the error is stored under the idempotency key.
        more: More fields of the error.
    """

    def __init__(
        self,
        status: int,
        code: str | None,
        message: str,
        *,
        type: str = "invalid_request_error",  # noqa: A002 - the field's name
        stored: bool = True,
        **more: JsonValue,
    ) -> None:
        super().__init__(message)
        self.status = status
        self.stored = stored
        self.body: JsonValue = {"error": {"type": type, "code": code, "message": message, **more}}


def invalid(param: str, message: str, code: str = "parameter_invalid") -> StripeFailure:
    """A parameter that fails the validation: nothing was executed, and nothing is stored."""
    return StripeFailure(400, code, message, param=param, stored=False)


def missing(kind: str, identity: str, param: str = "id") -> StripeFailure:
    """An unknown id."""
    return StripeFailure(404, "resource_missing", f"No such {kind}: '{identity}'", param=param, stored=False)


def wrong_state(status: str, verb: str, allowed: str) -> StripeFailure:
    """An operation that the payment intent's status does not allow."""
    return StripeFailure(
        400,
        "payment_intent_unexpected_state",
        f"This PaymentIntent could not be {verb} because it has a status of {status}. "
        f"Only a PaymentIntent with one of the following statuses may be {verb}: {allowed}.",
    )
