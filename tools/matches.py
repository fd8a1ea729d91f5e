"""What a probe by values returns so that its saga can compare it with what it showed before the call."""

from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass
from typing import Any, SupportsFloat

from countermand.saga.model.changed_values import short_digest
from countermand.saga.model.errors import ToolDeclarationError, ToolRefused

_DECIMALS = 9
"""In floating point, 0.3 - 0.2 is not 0.1."""

_MAX_MATCHES = 1_000
"""Each activity of a step carries the digests of the earlier matches."""


@dataclass(frozen=True)
class Matches:
    """All effects that have a call's values. Return this from a probe if equal calls are possible.

    The saga probes before the call too, and takes only a record with a new id for the call's effect.

    Attributes:
        records: For each effect, what the tool would have returned, under an id that is never reused. At most 1,000.

    Raises:
        ToolDeclarationError: ``records`` is not such a mapping.

    Example::

        def find_orders(call: Call) -> Matches:
            return Matches({order["id"]: order for order in shop.orders(item=call.args["item"])})
    """

    records: Mapping[Any, object]

    def __post_init__(self) -> None:
        """Reject what is not a mapping, or is too long."""
        if not isinstance(self.records, Mapping):  # pyright: ignore[reportUnnecessaryIsInstance] - untyped callers
            raise ToolDeclarationError(f"Matches got a {type(self.records).__name__}: pass a dict of records by id")
        if len(self.records) > _MAX_MATCHES:
            raise ToolDeclarationError(f"Matches got over {_MAX_MATCHES} records: look up only the recent ones")

    def besides(self, earlier: tuple[str, ...]) -> dict[str, object]:
        """The records by the digests of their ids, without these digests."""
        by_digest = {_digest_of(name): record for name, record in self.records.items()}
        return {digest: record for digest, record in by_digest.items() if digest not in earlier}


@dataclass(frozen=True)
class Quantity:
    """An amount that calls add to or take from, such as that of a cart's line. Its lookup must not lag.

    Declare ``probe_by="quantity"``, and name the cart in ``locks``. The call has landed if the amount has moved by its
    ``change``, and is in doubt after any other move. Later calls move it again, so it verifies no undo.

    Attributes:
        amount: The present amount; 0 if there is no such line.
        result: What the tool would have returned.
        change: What this call adds to the amount; negative if it takes from it.

    Example::

        def find_line(call: Call) -> Quantity:
            line = shop.cart(call.principal.user).get(call.args["sku"], {"quantity": 0})
            return Quantity(line["quantity"], line, change=call.args["count"])
    """

    amount: SupportsFloat
    result: object
    _: KW_ONLY
    change: SupportsFloat

    def as_matches(self, earlier: tuple[str, ...] | None) -> Matches:
        """Let the amount stand for an id. Raises ``ToolRefused`` if another change has moved it since ``earlier``."""
        amount = float(self.amount)
        if not earlier:
            # Only the exact amount shows that nothing has moved it, since a change may be too small for the rounding.
            return Matches({amount: self.result, _about(amount): self.result})

        before_call = amount - float(self.change)
        # A baseline of release 0.7 has only the exact amount.
        explained_by = (amount, _about(before_call), _rounded(before_call))
        if set(map(_digest_of, explained_by)).isdisjoint(earlier):
            raise ToolRefused("somebody else has changed its quantity too: check it at the provider")
        return Matches({amount: self.result})


def _about(amount: float) -> str:
    """The id of all amounts that differ only by errors of floating point. No exact amount has it."""
    return f"about {_rounded(amount)}"


def _rounded(amount: float) -> float:
    # Adding zero turns -0.0 into 0.0, which has another digest.
    return round(amount, _DECIMALS) + 0.0


def _digest_of(record_id: object) -> str:
    return short_digest(str(record_id))
