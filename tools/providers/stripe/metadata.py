"""What steps write into Stripe's objects."""

from stripe import PaymentIntent, Refund

KEY, CAPTURE_KEY, TOOL = "countermand_key", "countermand_capture_key", "countermand_tool"
"""The metadata fields with the keys of the steps that made a hold, a refund or a capture, and with the hold's tool."""


def metadata_of(made: PaymentIntent | Refund, field: str) -> str | None:
    """A field of an object's metadata."""
    return made.metadata[field] if made.metadata and field in made.metadata else None
