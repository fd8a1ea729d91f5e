"""``Policy``: what a saga may do, as a value. It travels in start inputs, so a saga keeps the one it began with."""

import re
from collections.abc import Mapping
from datetime import date, timedelta
from decimal import Decimal
from itertools import chain
from operator import not_
from typing import Annotated, Literal, Self

from pydantic import Field, StrictBool, StrictInt, StrictStr, StringConstraints, field_validator, model_validator

from countermand.saga.model.serialization import MAX_INTEGER
from countermand.saga.model.types import FrozenModel

_DIGITS = {
    **dict.fromkeys(("bif", "clp", "djf", "gnf", "isk", "jpy", "kmf", "krw", "pyg", "rwf", "ugx", "uyi", "vnd"), 0),
    **dict.fromkeys(("vuv", "xaf", "xof", "xpf"), 0),
    **dict.fromkeys(("bhd", "iqd", "jod", "kwd", "lyd", "omr", "tnd"), 3),
}
"""Digits of the minor unit, by ISO 4217; all other currencies have two."""

_MONEY_TEXT = re.compile(r"(?P<number>\d{1,3}(,\d{3}){0,5}(\.\d{1,3})?) (?P<currency>[A-Z]{3})")


ApprovalRule = Annotated[str, StringConstraints(strict=True, pattern=r"^(never|always|irreversible|above \d{1,12})$")]
"""When a call needs an approval. ``above 50000``: if its price is above 50,000 minor units."""


# Amounts of money, and limits on spending.


def in_major_units(amount: int, currency: str) -> str:
    """Format an amount given in minor units for display, such as ``1,234.50 EUR``."""
    digits = _DIGITS.get(currency, 2)
    whole, rest = divmod(abs(amount), 10**digits)
    fraction = f".{rest:0{digits}d}" if digits else ""
    sign = "-" if amount < 0 else ""
    return f"{sign}{whole:,}{fraction} {currency.upper()}"


def in_minor_units(amount: Decimal, currency: str) -> Decimal:
    """Convert an amount from major to minor units, without rounding."""
    return amount.scaleb(_DIGITS.get(currency, 2))


class Money(FrozenModel):
    """An amount in integer minor units of a currency (ISO 4217, lower case), as large as JSON carries exactly.

    Its text, such as ``1,234.50 EUR``, is valid input too. So a result may serialize its amounts in that form, which a
    language model does not mistake for major units.
    """

    amount: int = Field(ge=0, le=MAX_INTEGER)
    currency: str = Field(pattern=r"^[a-z]{3}$")

    @model_validator(mode="before")
    @classmethod
    def _from_text(cls, value: object) -> object:
        if not isinstance(value, str) or not (found := _MONEY_TEXT.fullmatch(value)):
            return value
        currency = found["currency"].lower()
        amount = in_minor_units(Decimal(found["number"].replace(",", "")), currency)
        # A fraction of a minor unit fails the field's validation.
        return {"amount": amount, "currency": currency}

    def __str__(self) -> str:
        return in_major_units(self.amount, self.currency)


class Limit(FrozenModel):
    """A limit on tool calls. A field that is None limits nothing.

    Attributes:
        count: The maximum number of calls.
        money: Their maximum total price.

    Example::

        Limit(count=3, money=Money(amount=50_000, currency="eur"))  # three calls, 500.00 EUR in total
    """

    count: StrictInt | None = Field(default=None, ge=0, le=MAX_INTEGER)
    money: Money | None = None

    @property
    def is_set(self) -> bool:
        """Whether the limit restricts anything."""
        return self.count is not None or self.money is not None


class ReserveLimit(FrozenModel):
    """Count a purchase against its tenant's limit for a day (UTC). The undo gets ``spent`` if the purchase remains."""

    day: date
    price: Money
    limit: Limit
    spent: bool = Field(default=False, exclude_if=not_)


class Limits(FrozenModel):
    """How much may be spent. Calls that were refused or undone don't count.

    Attributes:
        tools: For each tool, a limit on its calls in one saga, and on their total price.
        agents: The same for each agent, by the name that ``create_agent`` was given. A tool that is listed here is
            refused to all agents for which it is not, so that a misspelled name lifts no limit.
        saga: The purchases of one saga. A purchase is a call with a price, or several that serve the same purchase.
        session: The purchases of all sagas of a conversation.
        day: The purchases of all sagas of a tenant in a UTC day.

    Example::

        Limits(tools={"charge": Limit(count=1)}, day=Limit(money=Money(amount=5_000_00, currency="usd")))
    """

    tools: dict[StrictStr, Limit] = Field(default_factory=dict)
    agents: dict[StrictStr, dict[StrictStr, Limit]] = Field(default_factory=dict, exclude_if=not_)
    saga: Limit = Limit()
    session: Limit = Limit()
    day: Limit = Limit()

    def agents_of(self, tool: str) -> list[str]:
        """The agents that have a limit for a tool."""
        return [agent for agent, limits in self.agents.items() if tool in limits]

    @property
    def bounds_purchases(self) -> bool:
        """Whether a limit applies to every call that has a price."""
        return self.saga.is_set or self.session.is_set or self.day.is_set


class Policy(FrozenModel):
    """The rules for a saga's calls; the same for a graph, a workflow and ``transaction()``.

    The default policy has no limits, but enforces everything that the tools declare.

    Attributes:
        tools: The tools that may be called; None allows all.
        limits: The ``Limits`` on calls and on money. A call beyond them is refused.
        approvals: For each tool, when a call needs an approval: ``never``, ``always``, ``irreversible``, or above a
            price in minor units, as in ``above 50000``. This replaces the tool's own rule.
        approval_within: After this time, a request for approval expires, and its call is refused. It can be up to 7
            days.
        four_eyes: Whether approvals must come from another person than the saga's user. Without a user, a call that
            needs an approval is refused. A revocation of the saga also needs a second person.
        check_ownership: Whether the ids in a call's arguments are checked. False also turns off the tools'
            ``owns``, so pass it only if trusted code, and no model, chooses the arguments.
        taint: What needs an approval once the session has read untrusted text. With ``values``, that is a call with a
            sensitive value that comes neither from the user nor from a trusted tool, and any effect that has no
            sensitive value. With ``strict``, every other effect needs one too.
        all_or_none: Groups of tools, irreversible ones last. A saga that has used one of a group can commit only when
            it has used all, so that a model can't commit half an order.

    Example::

        policy = Policy(limits=Limits(tools={"charge": Limit(count=1)}), approvals={"charge": "above 50000"})
    """

    tools: tuple[StrictStr, ...] | None = None
    limits: Limits = Field(default_factory=Limits)
    approvals: dict[StrictStr, ApprovalRule] = Field(default_factory=dict)
    approval_within: timedelta = Field(default=timedelta(hours=1), gt=timedelta(), le=timedelta(days=7))
    four_eyes: StrictBool = False
    check_ownership: StrictBool = True
    taint: Literal["values", "strict"] = "values"
    all_or_none: tuple[tuple[StrictStr, ...], ...] = ()

    @field_validator("approval_within", mode="before")
    @classmethod
    def _check_has_unit(cls, value: object) -> object:
        """Reject a bare number, which pydantic would take for seconds. JSON has a duration as ISO 8601 text."""
        if not (isinstance(value, timedelta) or str(value).startswith("P")):
            raise ValueError("pass a timedelta, or in a file a duration such as 'PT1H'")
        return value

    @property
    def ruled_tools(self) -> set[str]:
        """The tools that a rule names. A misspelled name would leave its tool without the rule."""
        tools = {*self.limits.tools, *self.approvals}
        for limits_by_tool in self.limits.agents.values():
            tools.update(limits_by_tool)
        for group in self.all_or_none:
            tools.update(group)
        return tools

    def renamed(self, new_names: Mapping[str, str]) -> Self:
        """Return the same rules for tools that were renamed. ``new_names`` maps each former name to the new name."""

        def names(tools: tuple[str, ...]) -> tuple[str, ...]:
            return tuple(new_names.get(tool, tool) for tool in tools)

        def rules[RuleT](by_tool: Mapping[str, RuleT]) -> dict[str, RuleT]:
            return {new_names.get(tool, tool): rule for tool, rule in by_tool.items()}

        by_agent = {agent: rules(limits) for agent, limits in self.limits.agents.items()}
        changes = {
            "tools": None if self.tools is None else names(self.tools),
            "limits": self.limits.model_copy(update={"tools": rules(self.limits.tools), "agents": by_agent}),
            "approvals": rules(self.approvals),
            "all_or_none": tuple(map(names, self.all_or_none)),
        }
        return self.model_copy(update=changes)

    def extended(self, later: Policy) -> Self:
        """Add a later policy's rules for the tools that have none of that kind. No rule of this policy changes.

        Say a release adds the tool ``refund``, and an approval for it. A saga that began before must ask, too.
        """
        by_tool = later.limits.tools | self.limits.tools

        by_agent = {agent: dict(limits) for agent, limits in self.limits.agents.items()}
        for agent, limits in later.limits.agents.items():
            for tool, limit in limits.items():
                # If a tool has limits by agent already, adding an agent would open the tool to that agent.
                if not self.limits.agents_of(tool):
                    by_agent.setdefault(agent, {})[tool] = limit

        already_grouped = set(chain.from_iterable(self.all_or_none))
        new_groups = [group for group in later.all_or_none if already_grouped.isdisjoint(group)]

        changes = {
            "limits": self.limits.model_copy(update={"tools": by_tool, "agents": by_agent}),
            "approvals": later.approvals | self.approvals,
            "all_or_none": (*self.all_or_none, *new_groups),
        }
        return self.model_copy(update=changes)
