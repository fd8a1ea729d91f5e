"""Limits on calls and on money, where several tools may serve one purchase."""

from collections.abc import Collection, Iterable, Mapping, Sequence

from pydantic import Field

from countermand.saga.execution.step import Step
from countermand.saga.model.errors import PolicyRefused
from countermand.saga.model.policy import Limit, Limits, Money, Policy
from countermand.saga.model.reports import Compensation
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import Effect, Frozen, JsonObject, Outcome
from countermand.saga.model.usage import Used
from countermand.saga.model.wording import for_developer
from countermand.saga.policy.calls import Call
from countermand.saga.policy.ownership import Passage, names_target, newest, untrusted_values

MAX_OWNED = 1_000
"""The number of ids that a session keeps, the newest ones: its state has to fit into a payload."""


class Expense(Money):
    """The price of the step with this ``key``. ``purchase`` is what it pays for, if its tool declares that."""

    tool: str
    purchase: str
    key: str = ""

    def renamed(self, new_names: Mapping[str, str]) -> "Expense":
        """Return it with its tool's current name."""
        return self.model_copy(update={"tool": new_names.get(self.tool, self.tool)})


def purchase_of(tool: AnyTool, args: JsonObject) -> str:
    """Return the value of the argument that identifies a call's purchase; empty if the tool declares none."""
    return "" if tool.purchase is None else str(args.get(tool.purchase, ""))


def purchases_in(expenses: Iterable[Expense]) -> list[Expense]:
    """The expenses that count against limits.

    A purchase is paid for once, although both its payment and its delivery have its price: of the tools that serve it,
    only the one that spent most counts, with all its calls.
    """
    purchases: dict[tuple[str, str], dict[str, list[Expense]]] = {}
    for number, expense in enumerate(expenses):
        purchase = (expense.purchase or f"#{number}", expense.currency)
        purchases.setdefault(purchase, {}).setdefault(expense.tool, []).append(expense)
    return [expense for by_tool in purchases.values() for expense in max(by_tool.values(), key=_total)]


class Carried(Frozen):
    """What counts of a saga that stopped after its pivot. It counts in the saga that finishes its run, too.

    Attributes:
        calls: The tool and the purchase of each call.
        spent: Their prices.
    """

    calls: tuple[tuple[str, str], ...] = ()
    spent: tuple[Expense, ...] = ()

    @property
    def tools(self) -> list[str]:
        """The tool of each call."""
        return [tool for tool, _ in self.calls]

    def renamed(self, new_names: Mapping[str, str]) -> "Carried":
        """Return it with the current names of its tools."""
        calls = tuple((new_names.get(tool, tool), purchase) for tool, purchase in self.calls)
        return Carried(calls=calls, spent=tuple(expense.renamed(new_names) for expense in self.spent))


class Spending:
    """The calls of one saga, as limits count them: from their registration until they are refused or undone.

    Args:
        limits: The policy's limits.
        earlier: What the session's earlier sagas spent.
    """

    def __init__(self, limits: Limits, earlier: Sequence[Expense]) -> None:
        self._limits, self.earlier, self.carried = limits, earlier, Carried()
        self._expenses: dict[Step, Expense | None] = {}
        self._tool_names: dict[Step, str] = {}

    def add(self, call: Call, step: Step) -> None:
        """Count a call."""
        self._expenses[step] = _expense(call, call.price, step.call.step_key) if call.price else None
        self._tool_names[step] = step.tool.name

    def follow_release(self, limits: Limits, new_names: Mapping[str, str]) -> None:
        """Apply these limits from now on, and count the earlier calls of renamed tools under their new names."""
        self._limits = limits
        self.carried = self.carried.renamed(new_names)
        for step, name in self._tool_names.items():
            self._tool_names[step] = new_names.get(name, name)
            if expense := self._expenses[step]:
                self._expenses[step] = expense.renamed(new_names)

    def steps(self, tool: str, agent: str | None = None) -> list[Step]:
        """Return a tool's steps that count against limits: those of all callers, or of one agent."""
        of_tool = [step for step, name in self._tool_names.items() if name == tool and _counts(step)]
        return [step for step in of_tool if agent in {None, step.call.agent}]

    def expenses(self, steps: Iterable[Step] | None = None) -> list[Expense]:
        """The expenses that count, of these steps or of the whole saga."""
        chosen = self._expenses if steps is None else steps
        return [expense for step in chosen if (expense := self._expenses[step]) and _counts(step)]

    def to_carry(self) -> Carried:
        """The calls and expenses that count, for a saga that finishes this one's run."""
        calls = ((name, purchase_of(step.tool, step.args)) for step, name in self._tool_names.items() if _counts(step))
        return Carried(calls=tuple(calls), spent=tuple(self.expenses()))

    def needs_price(self, call: Call) -> bool:
        """Whether a limit depends on what a call costs."""
        return self._limits.bounds_purchases or any(limit.money for _, limit in self._tool_limits(call))

    def adds_cost(self, call: Call, price: Money) -> bool:
        """Whether a call increases what the saga costs; not if its purchase is already counted."""
        before = self.expenses()
        return purchases_in([*before, _expense(call, price)]) != purchases_in(before)

    def check(self, call: Call) -> None:
        """Raise ``PolicyRefused`` if one more call would exceed a limit of its tool, its saga or its session."""
        tool = call.tool
        if tool.effect is not Effect.READ and tool.price is None and not tool.free and self.needs_price(call):
            reason = f"a limit applies, but {tool.name} has no cost"
            raise PolicyRefused("price", for_developer(reason, 'declare a Cost, or "free"'))
        limited = self._limits.agents_of(tool.name)
        if limited and call.caller.agent not in limited:
            raise PolicyRefused("limit.agent", f"only these agents have a limit for {tool.name}: {', '.join(limited)}")
        expense = _expense(call, call.price) if call.price else None
        for agent, limit in self._tool_limits(call):
            steps, before = (
                self.steps(tool.name, agent),
                [each for each in self.carried.spent if each.tool == tool.name],
            )
            if limit.count is not None and len(steps) + self.carried.tools.count(tool.name) >= limit.count:
                raise PolicyRefused("limit.tool", f"{tool.name} may be called {limit.count} times in a transaction")
            if expense is not None:
                _check_purchase("tool", Limit(money=limit.money), [*before, *self.expenses(steps)], expense)
        if expense is not None:
            _check_purchase("saga", self._limits.saga, [*self.carried.spent, *self.expenses()], expense)
            _check_purchase("session", self._limits.session, [*self.earlier, *self.expenses()], expense)

    def _tool_limits(self, call: Call) -> list[tuple[str | None, Limit]]:
        """The limits of a call's tool, each with the agent whose calls it counts."""
        own = self._limits.agents.get(call.caller.agent or "", {})
        tables = ((None, self._limits.tools), (call.caller.agent, own))
        return [(agent, limits[call.tool.name]) for agent, limits in tables if call.tool.name in limits]


def check_session(limit: Limit, others: Sequence[Expense], own: Sequence[Expense]) -> None:
    """Raise ``PolicyRefused`` if a saga's ``own`` expenses exceed what the ``others`` leave of a session's limit."""
    for number, expense in enumerate(own):
        _check_purchase("session", limit, [*others, *own[:number]], expense)


def _check_purchase(scope: str, limit: Limit, earlier: list[Expense], price: Expense) -> None:
    rule, before, after = f"limit.{scope}", purchases_in(earlier), purchases_in([*earlier, price])
    if limit.count is not None and len(after) > max(limit.count, len(before)):
        raise PolicyRefused(rule, f"the limit of {limit.count} purchases per {scope} is reached")
    if limit.money is None:
        return
    if price.currency != limit.money.currency:
        raise PolicyRefused(rule, f"a price of {price} can't be compared with the limit of {limit.money} per {scope}")
    spent, total = (sum(cost.amount for cost in costs if cost.currency == price.currency) for costs in (before, after))
    if total > max(limit.money.amount, spent):
        left = Money(amount=max(0, limit.money.amount - spent), currency=price.currency)
        raise PolicyRefused(rule, f"it costs {price}, but the limit per {scope} leaves {left}")


def _expense(call: Call, price: Money, key: str = "") -> Expense:
    purchase = purchase_of(call.tool, call.args)
    return Expense(amount=price.amount, currency=price.currency, tool=call.tool.name, purchase=purchase, key=key)


def _counts(step: Step) -> bool:
    undone = step.compensation in {Compensation.DONE, Compensation.NOOP}
    return step.outcome is not Outcome.REFUSED and not undone and not step.repeated


def _total(expenses: list[Expense]) -> tuple[int, int]:
    return sum(expense.amount for expense in expenses), len(expenses)


# The rule ``incomplete``: nothing becomes final while only a part of the work that belongs together is done.


def check_complete(policy: Policy, in_effect: Collection[str], irreversible: str | None = None) -> None:
    """Check ``all_or_none`` before a commit or an irreversible call. Such a call needs its group's earlier tools.

    Raises:
        PolicyRefused: A group of ``all_or_none`` is begun, and lacks a call.
    """
    for group in policy.all_or_none:
        if irreversible in group:
            needed = group[: group.index(irreversible)]
        else:
            needed = group if any(tool in in_effect for tool in group) else ()
        if missing := [tool for tool in needed if tool not in in_effect]:
            raise PolicyRefused("incomplete", f"the task is not complete: first call {', then '.join(missing)}")


# What the policy remembers from one saga of a session to the next.


class SessionState(Frozen):
    """What a session has done and seen so far.

    Attributes:
        spent: The prices of its calls that remain in effect.
        tainted: Whether it has read text from third parties.
        owned: The ids that its tools returned, as ``kind/id``, oldest first.
        passages: What it has read, as the possible sources of sensitive values.
        budget_used: What its graph's model calls have used since their budget was last extended.
        budget_extensions: How often that budget was extended.
    """

    spent: tuple[Expense, ...] = ()
    tainted: bool = False
    owned: tuple[str, ...] = ()
    passages: tuple[Passage, ...] = ()
    budget_used: Used = Field(default=Used(), exclude_if=lambda used: not used.tokens)
    budget_extensions: int = Field(default=0, exclude_if=lambda extensions: not extensions)

    def merged(self, later: "SessionState") -> "SessionState":
        """Return the union of two states, with the more recent budget usage."""
        furthest = max(self, later, key=lambda state: (state.budget_extensions, state.budget_used.tokens))
        # Not by sets: the result of a workflow must not depend on hashes.
        return SessionState(
            spent=tuple(dict.fromkeys((*self.spent, *later.spent))),
            tainted=self.tainted or later.tainted,
            owned=tuple(dict.fromkeys((*self.owned, *later.owned)))[-MAX_OWNED:],
            passages=newest((*self.passages, *later.passages)) if later.passages else self.passages,
            budget_used=furthest.budget_used,
            budget_extensions=furthest.budget_extensions,
        )

    def untrusted_values(self, tool: AnyTool, args: JsonObject) -> tuple[str, ...]:
        """Describe the origin of each of a call's sensitive values that a third party may have chosen."""
        return untrusted_values(tool, args, self.passages) if self.tainted else ()

    def taints(self, tool: AnyTool, args: JsonObject, policy: Policy) -> bool:
        """Whether a call needs an approval because of what the session has read."""
        if tool.effect is not Effect.READ and (policy.taint == "strict" or not names_target(tool, args)):
            return self.tainted
        return bool(self.untrusted_values(tool, args))
