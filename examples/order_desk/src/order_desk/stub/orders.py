"""An order built up over several messages: its details so far, what is missing, and what is invalid."""

from typing import Self

from pydantic import ValidationError

from countermand import FrozenModel
from order_desk.inventory import QuoteOrder
from order_desk.stub.details import PLANS, REGIONS, Details, Value
from order_desk.stub.words import bare_number, corrects, stray_number

_QUESTIONS = {
    "plan": f"a plan ({', '.join(PLANS)})",
    "region": f"a region ({', '.join(REGIONS)})",
    "email": "your e-mail address",
    "hostname": "the host name for your environment",
    "quantity": "the number of machines",
    "load_balancers": "the number of load balancers",
}
_COUNTS = frozenset({"quantity", "load_balancers"})
REQUIRED = frozenset(_QUESTIONS) - _COUNTS


class Draft(FrozenModel):
    """The order details so far, as written by the customer, not yet validated.

    ``unclear`` are the counts that were mentioned without a clear number; the default no longer applies to them.
    """

    plan: Value | None = None
    region: Value | None = None
    email: Value | None = None
    hostname: Value | None = None
    load_balancers: Value | None = None
    quantity: Value | None = None
    card: Value | None = None
    unclear: frozenset[str] = frozenset()

    def missing(self) -> list[str]:
        """The details that are still missing, as phrases for the customer."""
        return [
            ask for name, ask in _QUESTIONS.items() if name not in self.values() and name in REQUIRED | self.unclear
        ]

    def values(self) -> dict[str, Value]:
        """The known details by field, without the card."""
        return self.model_dump(exclude={"card", "unclear"}, exclude_none=True)

    def order(self) -> QuoteOrder:
        """The validated order. Raises ``pydantic.ValidationError``."""
        return QuoteOrder.model_validate(self.values())

    def problems(self) -> dict[str, str]:
        """The invalid details by field, each with the reason."""
        said = self.values()
        try:
            QuoteOrder.model_validate(said)
        except ValidationError as error:
            return {
                name: f"{name.replace('_', ' ')} {_shown(said[name])}: {_reason(problem['type'], problem['msg'])}"
                for problem in error.errors()
                if (name := str(problem["loc"][0])) in said
            }
        return {}

    def changed_from(self, before: Draft) -> set[str]:
        """The fields whose value differs from before; a count that was not mentioned is 1."""
        ones = dict.fromkeys(_COUNTS - before.unclear, 1)
        now = {**dict.fromkeys(_COUNTS - self.unclear, 1), **self.values()}
        known = {**ones, **before.values()}
        return {name for name in known.keys() - before.problems() if now.get(name) != known[name]}

    def updated(self, message: str, details: Details) -> Self:
        """The order after another message with these details; later values replace earlier ones."""
        values = dict(details.values)
        # Invalid details were already reported to the customer; drop them.
        gone = self.problems().keys() | details.conflicting.keys() | details.undecided
        gone |= {name for name, refused in details.excluded.items() if getattr(self, name) in refused}
        unclear = self.unclear | (_COUNTS & gone) | {name for name in details.uncounted if getattr(self, name) is None}
        if details.conflicting:
            # It is ambiguous which of the conflicting values a count belongs to.
            unclear |= _COUNTS & values.keys()
            values = {name: value for name, value in values.items() if name not in _COUNTS}
        if len(details.conflicting) > 1:
            return self.model_copy(update={"unclear": frozenset(unclear - self.values().keys())})
        bare, named = bare_number(details.remainder), _COUNTS & values.keys()
        if bare is not None and len(unclear) == 1 and not named:
            values |= dict.fromkeys(unclear, bare)
        elif bare is not None and corrects(message):
            # "Two load balancers, no, three": ask again instead of guessing what the number refers to.
            gone |= named or _COUNTS
            unclear |= named or _COUNTS
            values = {name: value for name, value in values.items() if name not in _COUNTS}
        elif self.quantity is None and stray_number(details.remainder):
            unclear |= {"quantity"}
        return self.model_copy(
            update={**dict.fromkeys(gone, None), **values, "unclear": frozenset(unclear - values.keys())}
        )


def _shown(value: Value) -> str:
    return repr(value[:80]) if isinstance(value, str) else str(value)


def _reason(kind: str, message: str) -> str:
    # Customers can't read the regular expression in pydantic's message.
    return "it must be a full host name such as app.example.com" if kind == "string_pattern_mismatch" else message
