"""The outage that each of the 100 orders meets."""

from typing import NamedTuple


class Outage(NamedTuple):
    """A time in which all packets are lost that go ``to`` an address, or come ``from`` it, or both.

    ``first_retransmission`` is in milliseconds. Linux takes 200 more than the round trip, and doubles the pause each
    time. So it decides when the last copy of a request is sent.
    """

    address: str
    seconds: float
    directions: tuple[str, ...]
    first_retransmission: int


_DIRECTIONS = [("to", "from"), ("to",), ("to", "from"), ("from",)]

OUTAGES = {
    f"order-{n}": Outage(f"10.3.0.{n + 1}", 5 + 115 * n / 99, _DIRECTIONS[n % 4], 200 + 20 * (n % 11))
    for n in range(100)
}
