"""Times as the tables store them."""

from datetime import UTC, datetime, timedelta

EPOCH = datetime.fromtimestamp(0, UTC)


def microseconds(time: datetime) -> int:
    """Convert a time to microseconds since the epoch."""
    return (time - EPOCH) // timedelta(microseconds=1)
