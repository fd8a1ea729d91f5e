"""Limits on calls and on money, where several tools may serve one purchase.

Say ``charge`` takes 80 EUR for the quote q1, and ``provision`` then delivers q1. Both calls have the price of 80 EUR,
so that an order which is too expensive to pay for is not delivered either. But the saga has spent 80 EUR, not 160. So
a call whose tool declares ``paid_by`` does not add to its payment. A second ``charge`` for q1 would take more money, so
it does count, as would a payment by another tool.

The module also has the rule ``incomplete``, and the state that a session passes from one saga to the next.

A saga outside a conversation counts as its own session.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from pydantic import Field

from countermand.saga.execution.step import SagaStep
from countermand.saga.model.errors import PolicyRefused
from countermand.saga.model.exception_formatting import for_developer
from countermand.saga.model.policy import Limit, Limits, Money, Policy
from countermand.saga.model.reports import CauseKind, RollbackCause, SagaReport
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import CallOutcome, EffectKind, FrozenModel, JsonObject, StoredModel
from countermand.saga.policy.calls import ValidatedCall
from countermand.saga.policy.taint import SourcedText, names_target, newest, untrusted_values

MAX_OWNED = 1_000
"""How many of its newest ids a session keeps. The session's state has to fit into a payload."""


class StepExpense(Money):
    """The price of the step with this ``key``.

    ``purchase`` is what it pays for, if its tool declares that. A tool with ``paid_by`` makes a delivery.
    """

    tool: str
    purchase: str
    key: str = ""
    is_delivery: bool = False

    def renamed(self, new_names: Mapping[str, str]) -> StepExpense:
        """Return the expense with its tool's current name."""
        return self.model_copy(update={"tool": new_names.get(self.tool, self.tool)})


def purchase_of(tool: ToolSpec, args: JsonObject) -> str:
    """Return the value of the argument that identifies a call's purchase; empty if the tool declares none."""
    return "" if tool.purchase is None else str(args.get(tool.purchase, ""))


def purchases_in(expenses: Iterable[StepExpense]) -> list[StepExpense]:
    """Return the expenses that count against limits.

    The payments for a purchase add up, by whichever tools. Its delivery has its price too, and so counts only if it
    costs more than they do, in their place.
    """
    by_purchase: dict[tuple[str, str], list[StepExpense]] = {}
    for number, expense in enumerate(expenses):
        # A call that names no purchase is a purchase of its own.
        purchase = expense.purchase or f"#{number}"
        by_purchase.setdefault((purchase, expense.currency), []).append(expense)

    counted: list[StepExpense] = []
    for of_purchase in by_purchase.values():
        counted += _most_expensive_side(of_purchase)
    return counted


def _most_expensive_side(expenses: list[StepExpense]) -> list[StepExpense]:
    """Return a purchase's payments, or the deliveries of one tool, whichever cost most. In a tie, more calls count."""
    sides: dict[str, list[StepExpense]] = {}
    for expense in expenses:
        sides.setdefault(expense.tool if expense.is_delivery else "", []).append(expense)
    return max(sides.values(), key=lambda side: (sum(expense.amount for expense in side), len(side)))


class InheritedSpending(FrozenModel):
    """The calls that a saga had made when its run was stopped. They still count once that run is resumed.

    Attributes:
        calls: The tool and the purchase of each call.
        spent: The prices of those calls.
    """

    calls: tuple[tuple[str, str], ...] = ()
    spent: tuple[StepExpense, ...] = ()

    @property
    def tools(self) -> list[str]:
        """The tool of each call."""
        return [tool for tool, _ in self.calls]

    def plus(self, later: InheritedSpending) -> InheritedSpending:
        """Return the calls of both."""
        return InheritedSpending(calls=self.calls + later.calls, spent=self.spent + later.spent)

    def renamed(self, new_names: Mapping[str, str]) -> InheritedSpending:
        """Return the same calls under the current names of their tools."""
        calls = tuple((new_names.get(tool, tool), purchase) for tool, purchase in self.calls)
        return InheritedSpending(calls=calls, spent=tuple(expense.renamed(new_names) for expense in self.spent))


@dataclass
class _CountedCall:
    """A step as limits count it.

    Attributes:
        tool: The current name of its tool, which a later release may change.
        original: The equal ``once_per`` call that was under way when this one was admitted.
    """

    tool: str
    expense: StepExpense | None
    price: Money | None
    original: SagaStep | None


class SpendingTracker:
    """The calls of one saga, as limits count them: from their registration until they are refused or undone.

    Args:
        limits: The policy's limits.
        earlier: What the session's earlier sagas spent.

    Attributes:
        inherited: The calls that the saga had made before its run was stopped and resumed.
        kept: The calls of its run that release 0.6 has left in another saga. They count only against limits: a person
            may revoke them at any time, so they pay for nothing, and complete no group.
    """

    def __init__(self, limits: Limits, earlier: Sequence[StepExpense]) -> None:
        self.earlier = earlier
        self.inherited = InheritedSpending()
        self.kept = InheritedSpending()
        self._limits = limits
        self._calls: dict[SagaStep, _CountedCall] = {}

    def add(self, call: ValidatedCall, step: SagaStep) -> None:
        """Count a call."""
        expense = _expense(call, call.price, step.call.step_key) if call.price else None
        self._calls[step] = _CountedCall(step.tool.name, expense, call.price, self.original_of(call))

    def original_of(self, call: ValidatedCall) -> SagaStep | None:
        """An equal ``once_per`` call that counts already. Only one of the two can have an effect."""
        if not call.action:
            return None
        wanted = (call.action, call.args, call.price, call.caller.agent)
        for step, counted in self._calls.items():
            is_equal = (step.once_per.action, step.args, counted.price, step.call.agent) == wanted
            if is_equal and _counts_by_itself(step) and not step.once_per.is_gone:
                return step
        return None

    def _counts(self, step: SagaStep) -> bool:
        """Whether a step counts against limits.

        Of two equal ``once_per`` calls, only one can have an effect. So until the second has an outcome, the first
        counts in its place.
        """
        original = self._calls[step].original
        if original is not None and step.outcome is None and _counts_by_itself(original):
            return False
        return _counts_by_itself(step)

    def follow_release(self, limits: Limits, new_names: Mapping[str, str]) -> None:
        """Apply these limits from now on, and count the earlier calls of renamed tools under their new names."""
        self._limits = limits
        self.inherited = self.inherited.renamed(new_names)
        self.kept = self.kept.renamed(new_names)
        for call in self._calls.values():
            call.tool = new_names.get(call.tool, call.tool)
            if call.expense:
                call.expense = call.expense.renamed(new_names)

    def steps(self, tool: str, agent: str | None = None) -> list[SagaStep]:
        """Return a tool's steps that count against limits: the steps of all callers, or of one agent."""
        of_tool = [step for step, call in self._calls.items() if call.tool == tool and self._counts(step)]
        if agent is None:
            return of_tool
        return [step for step in of_tool if step.call.agent == agent]

    def expenses(self, steps: Iterable[SagaStep] | None = None) -> list[StepExpense]:
        """The expenses that count, of these steps or of the whole saga."""
        if steps is None:
            steps = self._calls.keys()
        expenses: list[StepExpense] = []
        for step in steps:
            expense = self._calls[step].expense
            if expense and self._counts(step):
                expenses.append(expense)
        return expenses

    def for_successor(self) -> InheritedSpending:
        """This saga's calls that are certainly in effect, for the workflow that resumes it."""
        steps = [step for step in self._calls if step.is_finished]
        calls = [(self._calls[step].tool, purchase_of(step.tool, step.args)) for step in steps]
        return self.inherited.plus(InheritedSpending(calls=tuple(calls), spent=tuple(self.expenses(steps))))

    @property
    def before_in_run(self) -> InheritedSpending:
        """The calls that this saga's run has made in earlier workflows."""
        return self.kept.plus(self.inherited)

    def needs_price(self, call: ValidatedCall) -> bool:
        """Whether a limit depends on what a call costs."""
        if self._limits.bounds_purchases:
            return True
        return any(limit.money for _, limit in self._tool_limits(call))

    def adds_cost(self, call: ValidatedCall, price: Money) -> bool:
        """Whether a call increases what the saga costs. The delivery of a purchase that is paid for does not."""
        before = [*self.inherited.spent, *self.expenses()]
        after = [*before, _expense(call, price)]
        return purchases_in(after) != purchases_in(before)

    def check(self, call: ValidatedCall) -> None:
        """Raise ``PolicyRefused`` if one more call would exceed a limit of its tool, its saga or its session."""
        self._check_declares_cost(call)
        self._check_agent(call)
        if self.original_of(call) is not None:
            return

        expense = _expense(call, call.price) if call.price else None
        for agent, limit in self._tool_limits(call):
            self._check_tool_limit(call.tool.name, agent, limit, expense)
        if expense is not None:
            _check_purchase("saga", self._limits.saga, [*self.before_in_run.spent, *self.expenses()], expense)
            _check_purchase("session", self._limits.session, [*self.earlier, *self.expenses()], expense)

    def _check_declares_cost(self, call: ValidatedCall) -> None:
        """Refuse an effect that is under a limit but declares no cost. It could spend money that is never counted."""
        tool = call.tool
        # ``free`` is set by ``price="free"``. A tool that declares nothing has neither.
        declares_cost = tool.price is not None or tool.free
        if tool.effect is EffectKind.READ or declares_cost:
            return
        if self.needs_price(call):
            reason = f"a limit applies, but {tool.name} has no cost"
            raise PolicyRefused("price", for_developer(reason, 'declare price=, which may be "free"'))

    def _check_agent(self, call: ValidatedCall) -> None:
        """Refuse a tool that has limits only for other agents, so that a misspelled agent's name lifts no limit."""
        tool = call.tool.name
        agents = self._limits.agents_of(tool)
        if agents and call.caller.agent not in agents:
            raise PolicyRefused("limit.agent", f"only these agents have a limit for {tool}: {', '.join(agents)}")

    def _check_tool_limit(self, tool: str, agent: str | None, limit: Limit, expense: StepExpense | None) -> None:
        """Refuse one more call of a tool if it exceeds ``limit``, which counts the calls of ``agent``, or of all."""
        steps = self.steps(tool, agent)
        # An inherited call does not name its agent, so it counts against the limit of each agent.
        calls_so_far = len(steps) + self.before_in_run.tools.count(tool)
        if limit.count is not None and calls_so_far >= limit.count:
            raise PolicyRefused("limit.tool", f"{tool} may be called {limit.count} times per request")
        if expense is None:
            return

        inherited = [earlier for earlier in self.before_in_run.spent if earlier.tool == tool]
        # Only the money is left to check: a tool's count is a number of calls, not of purchases.
        _check_purchase("tool", Limit(money=limit.money), [*inherited, *self.expenses(steps)], expense)

    def _tool_limits(self, call: ValidatedCall) -> list[tuple[str | None, Limit]]:
        """The limits of a call's tool, each with the agent whose calls it counts; None stands for all callers."""
        tool = call.tool.name
        agent = call.caller.agent
        agents_limits = self._limits.agents.get(agent or "", {})

        limits: list[tuple[str | None, Limit]] = []
        if tool in self._limits.tools:
            limits.append((None, self._limits.tools[tool]))
        if tool in agents_limits:
            limits.append((agent, agents_limits[tool]))
        return limits


def check_session(limit: Limit, others: Sequence[StepExpense], own: Sequence[StepExpense]) -> None:
    """Raise ``PolicyRefused`` if a saga's ``own`` expenses exceed what the ``others`` leave of a session's limit.

    Runs that overlap on one thread learn of each other's expenses only when they end, so they are checked again then.
    """
    for number, expense in enumerate(own):
        _check_purchase("session", limit, [*others, *own[:number]], expense)


def _check_purchase(scope: str, limit: Limit, earlier: list[StepExpense], price: StepExpense) -> None:
    """Raise ``PolicyRefused`` if one more expense, after the ``earlier`` ones, exceeds the limit of a scope.

    An expense that adds nothing passes even if the limit is exceeded already: say, the delivery of a paid purchase.
    """
    rule = f"limit.{scope}"
    # A customer reads the refusal.
    period = "request" if scope == "saga" else scope
    before = purchases_in(earlier)
    after = purchases_in([*earlier, price])

    adds_purchase = len(after) > len(before)
    if limit.count is not None and adds_purchase and len(after) > limit.count:
        raise PolicyRefused(rule, f"the limit of {limit.count} purchases per {period} is reached")

    if limit.money is None:
        return
    if price.currency != limit.money.currency:
        raise PolicyRefused(rule, f"a price of {price} can't be compared with the limit of {limit.money} per {period}")
    spent_before = _amount_in(price.currency, before)
    spent_after = _amount_in(price.currency, after)
    if spent_after > spent_before and spent_after > limit.money.amount:
        left = Money(amount=max(0, limit.money.amount - spent_before), currency=price.currency)
        raise PolicyRefused(rule, f"it costs {price}, but the limit per {period} leaves {left}")


def _amount_in(currency: str, expenses: list[StepExpense]) -> int:
    return sum(expense.amount for expense in expenses if expense.currency == currency)


def _expense(call: ValidatedCall, price: Money, key: str = "") -> StepExpense:
    return StepExpense(
        amount=price.amount,
        currency=price.currency,
        tool=call.tool.name,
        purchase=purchase_of(call.tool, call.args),
        key=key,
        is_delivery=call.tool.paid_by is not None,
    )


def _counts_by_itself(step: SagaStep) -> bool:
    """Whether a step counts against limits. A read does too, and so does a step that is in doubt or still watched."""
    may_land_after_undo = step.awaits_recheck and step.outcome is not CallOutcome.REFUSED
    # A duplicate step reuses an earlier call's result (``once_per``), and makes no call itself.
    return (step.record.in_effect or may_land_after_undo) and not step.once_per.is_duplicate


# The rule ``incomplete``: nothing becomes final while only a part of the work that belongs together is done.


def missing_calls(policy: Policy, in_effect: Collection[str], irreversible: str | None = None) -> list[str]:
    """Return the tools that ``all_or_none`` needs before a commit, or before a call of the tool ``irreversible``.

    Take the group ``("charge", "provision", "send_invoice")``. Once any of its tools is in effect, a commit needs all
    three. A call of the irreversible ``send_invoice`` needs the two tools that come before it.
    """
    for group in policy.all_or_none:
        if irreversible in group:
            needed = group[: group.index(irreversible)]
        elif any(tool in in_effect for tool in group):
            needed = group
        else:
            continue
        if missing := [tool for tool in needed if tool not in in_effect]:
            return missing
    return []


def why_incomplete(policy: Policy, in_effect: Collection[str]) -> RollbackCause | None:
    """Return why ``all_or_none`` forbids a commit, if it does. A customer reads this, so it instructs no model."""
    missing = missing_calls(policy, in_effect)
    if not missing:
        return None
    return RollbackCause(kind=CauseKind.POLICY, message=f"the task is not complete without {' and '.join(missing)}")


# What the policy remembers from one saga of a session to the next.


class SessionPolicyState(StoredModel):
    """What a session has done and seen so far.

    Attributes:
        spent: The prices of its calls that remain in effect.
        tainted: Whether it has read text from third parties.
        has_read: Whether it has made a read that is not declared as trusted, and a tool has sensitive arguments.
        owned: The ids that its tools returned, as ``kind/id``, oldest first.
        passages: What it has read, as the possible sources of sensitive values.
    """

    spent: tuple[StepExpense, ...] = ()
    tainted: bool = False
    has_read: bool = Field(default=False, exclude_if=lambda has_read: not has_read)
    owned: tuple[str, ...] = ()
    passages: tuple[SourcedText, ...] = ()

    def merged(self, later: SessionPolicyState) -> SessionPolicyState:
        """Return the union of two states."""
        # Duplicates are removed with dicts, not sets: the result of a workflow must not depend on hashes.
        return SessionPolicyState(
            spent=tuple(dict.fromkeys((*self.spent, *later.spent))),
            tainted=self.tainted or later.tainted,
            has_read=self.has_read or later.has_read,
            owned=tuple(dict.fromkeys((*self.owned, *later.owned)))[-MAX_OWNED:],
            passages=newest((*self.passages, *later.passages)) if later.passages else self.passages,
        )

    def without_undone(self, report: SagaReport) -> SessionPolicyState:
        """Stop counting the calls that a saga has undone since its run, as in a revocation."""
        undone = {step.key for step in report.steps if step.has_no_effect}
        undone -= {residual.key for residual in report.residuals}
        return self.model_copy(update={"spent": tuple(each for each in self.spent if each.key not in undone)})

    def distrusts(self, tool: ToolSpec) -> bool:
        """Whether a third party may have chosen the values that are traced in a tool's calls."""
        return self.tainted or (self.has_read and bool(tool.sensitive))

    def untrusted_values(self, tool: ToolSpec, args: JsonObject) -> tuple[str, ...]:
        """Describe the origin of each of a call's sensitive values that a third party may have chosen."""
        return untrusted_values(tool, args, self.passages) if self.distrusts(tool) else ()

    def taints(self, tool: ToolSpec, args: JsonObject, policy: Policy) -> bool:
        """Whether a call needs an approval because of what the session has read.

        In a tainted session, a read, or an effect with a sensitive value, needs an approval if such a value has no
        trusted source. Any other effect always needs one, and with ``taint="strict"`` every effect does. After a read
        that is merely not declared as trusted, only the tools with ``sensitive`` arguments are judged, by their values.
        """
        if self.tainted and tool.effect is not EffectKind.READ:
            # Without a sensitive value to trace, nothing shows that the user wanted this effect.
            is_judged_by_values = policy.taint != "strict" and names_target(tool, args)
            if not is_judged_by_values:
                return True
        return bool(self.untrusted_values(tool, args))
