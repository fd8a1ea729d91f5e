"""What the stub understands after an order: "back it up daily", "open a ticket: the shop is slow", or both."""

from pydantic import JsonValue

from order_desk.stub.words import pattern

_FREQUENCY = r"(hourly|daily|weekly)"
# The whole message must match, so that "don't back it up daily" changes nothing.
_REQUEST = pattern(
    rf"""(?:please\s+)?
    (?:(?:back\s+(?:it\s+up|up(?:\s+my\s+(?:cluster|environment))?)\s+{_FREQUENCY}
        | (?:schedule|switch\s+to)\s+{_FREQUENCY}\s+backups)[\s,.!]*+(?:and\s+)?)?
    (?:open\s+a\s+(?:support\s+)?ticket(?::|\s+about\b)\s*+(.+))?"""
)


def requests_in(text: str) -> dict[str, dict[str, JsonValue]]:
    """The calls that a message asks for, in order: by tool, the arguments other than the cluster."""
    found = _REQUEST.fullmatch(text.strip())
    if found is None:
        return {}
    requests: dict[str, dict[str, JsonValue]] = {}
    if frequency := found[1] or found[2]:
        requests["schedule_backups"] = {"frequency": frequency.lower()}
    if subject := found[3]:
        requests["open_ticket"] = {"subject": subject}
    return requests
