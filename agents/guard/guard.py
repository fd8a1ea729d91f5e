"""The guard checks every call of a model before it becomes a step, in workflow code. Model output is untrusted."""

import json
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Literal

from langchain_core.messages import ToolCall as ModelCall
from pydantic import BaseModel, JsonValue, ValidationError
from temporalio import workflow

from countermand.agents.context.messages import describe_invalid_arguments
from countermand.agents.guard.ownership import MAX_OWNED, foreign_id, owned_ids
from countermand.agents.guard.simulated_values import UncheckedArgs, is_simulated, rejects_only_simulated
from countermand.agents.guard.spending import Expense, Spent, expense_of, orders_in
from countermand.agents.models.normalize import InvalidCall
from countermand.agents.team.builtin_tools import BUILTINS, TRANSFER, builtin_args, transfers
from countermand.agents.team.definition import Agent, Team, TeamLimits
from countermand.saga import Saga, SagaState, ToolRefused
from countermand.saga.audit.entries import digest
from countermand.saga.execution.activity_calls import call_price
from countermand.saga.execution.step import Step
from countermand.saga.model.serving import served_tools
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import Compensation, Effect, Frozen, JsonObject, Limit, Money, Outcome
from countermand.tools.idempotency_keys import find_idempotency_key

MAX_CALLS = 16
"""How many calls a message may contain; if it has more, none of them is run."""


class Verdict(Frozen):
    """The guard's decision about one call, and the rule that it follows."""

    agent: str
    tool: str
    args: str
    verdict: Literal["allowed", "refused", "needs_approval"]
    rule: str
    reason: str = ""


@dataclass(frozen=True)
class Judgement:
    """A verdict, with the validated arguments; ``tool`` is None for a built-in."""

    verdict: Verdict
    tool: AnyTool | None = None
    args: BaseModel | None = None
    price: Money | None = None


@dataclass
class Guard:
    """Checks the calls of one turn.

    Attributes:
        team: The team whose rules apply.
        saga: The saga whose steps count against limits.
        spent: The orders of the session's earlier turns.
        tainted: Whether the agents have read text from third parties.
        verdicts: All verdicts, in order.
        dry_run: Whether calls with an effect are only planned.
        owned: The ids that tools returned in this conversation, as ``kind/id``, oldest first.
        expenses: The prices of steps that have one, by step number.
        simulated: The tools that a dry run called, with their arguments.
    """

    team: Team
    saga: Saga
    spent: Spent
    tainted: bool
    dry_run: bool = False
    owned: tuple[str, ...] = ()
    verdicts: list[Verdict] = field(default_factory=list)
    expenses: dict[int, Expense] = field(default_factory=dict)
    simulated: list[tuple[AnyTool, JsonObject]] = field(default_factory=list)

    def tools_over_limit(self, agent: Agent, calls: Iterable[ModelCall]) -> frozenset[str]:
        """The tools that a message calls more often than the agent's limits allow."""
        requested = Counter(call["name"] for call in calls)
        bounds = {name: limit.count for name, limit in agent.limits.items() if limit.count is not None}
        return frozenset(
            name for name, bound in bounds.items() if len(self._counted_calls(agent, name)) + requested[name] > bound
        )

    async def judge(
        self,
        agent: Agent,
        call: ModelCall,
        *,
        calls_in_message: int,
        over_limit: frozenset[str],
        invalid: InvalidCall | None,
    ) -> Judgement:
        """Check a call's form, the agent's tools, ownership, limits, taint and the approval policy, in this order.

        Args:
            agent: The agent that makes the call.
            call: The model's call.
            calls_in_message: How many calls its message contains, including this one.
            over_limit: ``tools_over_limit`` of its message; none of them is run, since any may be unintended.
            invalid: Why its form makes it impossible to run, if it does.
        """
        tool = served_tools().get(call["name"]) if call["name"] in agent.tools else None
        args: BaseModel | None = None
        price: Money | None = None
        try:
            self._check_form(agent, call, tool, calls_in_message=calls_in_message, invalid=invalid)
            args = _validated(tool.args if tool else builtin_args(call["name"], agent), call, dry_run=self.dry_run)
            if tool is None:
                decided, rule, reason = "allowed", "builtin", ""
            else:
                given: JsonObject = args.model_dump(mode="json")
                if self._checks_ownership():
                    self._check_ownership(tool, given)
                price = await self._check_limits(agent, tool, given, over_limit)
                rule, reason = self._approval_rule(tool, price)
                decided = "needs_approval" if reason else "allowed"
        except _Refused as refused:
            decided, rule, reason = "refused", refused.rule, str(refused)
        verdict = self._add_verdict(agent, call, decided, rule, reason)
        if tool is None or decided == "refused":
            self._journal_verdict(verdict)
        return Judgement(verdict, tool, args, price)

    def refuse(self, agent: Agent, call: ModelCall, step: Step, rule: str, reason: str) -> None:
        """Refuse a call that is already registered as a step."""
        self._journal_verdict(self._add_verdict(agent, call, "refused", rule, reason), step_no=step.no)

    def _journal_verdict(self, verdict: Verdict, step_no: int | None = None) -> None:
        """Write a verdict to the journal that is not part of a step's entry."""
        known = {*served_tools(), *BUILTINS, *(f"{TRANSFER}{agent.name}" for agent in self.team.agents)}
        tool = verdict.tool if verdict.tool in known else ""
        decided = verdict.verdict
        self.saga.journal.record_verdict(tool, verdict.args, rule=verdict.rule, verdict=decided, step_no=step_no)

    def _add_verdict(
        self,
        agent: Agent,
        call: ModelCall,
        decided: Literal["allowed", "refused", "needs_approval"],
        rule: str,
        reason: str,
    ) -> Verdict:
        args = digest(call["args"])
        verdict = Verdict(
            agent=agent.name, tool=call["name"][:80], args=args, verdict=decided, rule=rule, reason=reason
        )
        self.verdicts.append(verdict)
        return verdict

    def own(self, tool: AnyTool, result: JsonValue) -> None:
        """Allow the conversation to use the ids in a result."""
        if self._checks_ownership():
            # Without duplicates, in order: the result of a workflow must not depend on the hashes of a set.
            self.owned = tuple(dict.fromkeys((*self.owned, *owned_ids(tool, result))))[-MAX_OWNED:]

    def own_simulated(self, tool: AnyTool, args: BaseModel, result: JsonValue) -> None:
        """Record a call of a dry run, as if it had been made."""
        self.simulated.append((tool, args.model_dump(mode="json")))
        self.own(tool, result)

    def mark_read(self, tools: Iterable[AnyTool]) -> None:
        """Record that the agents have read results of these tools."""
        self.tainted = self.tainted or any(tool.untrusted_output for tool in tools)

    def total_spent(self) -> Spent:
        """The session's orders so far, including those of this saga that remain in effect."""
        return Spent(orders=(*self.spent.orders, *self._expenses_in_effect()))

    def expense(self, tool: AnyTool, args: JsonObject, price: Money) -> Expense:
        """The price of a call, as limits count it."""
        if self._checks_ownership():
            return expense_of(tool, args, price)
        return Expense(amount=price.amount, currency=price.currency)

    def adds_cost(self, expense: Expense) -> bool:
        """Whether a call increases what this saga costs; not if its purchase is already counted."""
        before = self._expenses_in_effect()
        return orders_in([*before, expense]) != orders_in(before)

    def _check_form(
        self, agent: Agent, call: ModelCall, tool: AnyTool | None, *, calls_in_message: int, invalid: InvalidCall | None
    ) -> None:
        if calls_in_message > MAX_CALLS:
            raise _Refused("bound", f"not run: a message may contain at most {MAX_CALLS} calls; make fewer")
        if invalid is not None:
            raise _Refused(invalid.rule, f"not run: {invalid.reason}")
        if self.saga.state is SagaState.COMMITTED:
            raise _Refused("committed", "not run: this transaction is committed; the next turn starts a new one")
        if tool is None and builtin_args(call["name"], agent) is None:
            offered = ", ".join((*agent.tools, *BUILTINS, *transfers(agent, self.team)))
            raise _Refused("allowlist", f"not run: unknown tool {call['name'][:80]!r}: use one of {offered}")

    @staticmethod
    def _checks_ownership() -> bool:
        """Not in a turn that began before ownership and the order of payment were checked."""
        return workflow.patched("guard: ownership and payment")

    def _check_ownership(self, tool: AnyTool, args: JsonObject) -> None:
        if (foreign := foreign_id(tool, args, self.owned, served_tools().values())) is not None:
            raise _Refused(
                "ownership",
                f"not run: {foreign} was not returned by a tool in this conversation: "
                "use an id that a tool returned here, exactly as it is",
            )
        if tool.paid_by is not None and not self._is_paid(tool, tool.paid_by, args):
            raise _Refused("unpaid", f"not run: {tool.name} needs {tool.paid_by} for the same {tool.purchase} first")

    def _is_paid(self, tool: AnyTool, paid_by: str, args: JsonObject) -> bool:
        """Whether a call of the paying tool for the same purchase is in effect, or comes earlier in the message."""
        made = [(step.tool, step.args) for step in self.saga.steps if _counts_against_limits(step)]
        purchase = str(args.get(tool.purchase or ""))
        return any(
            one.name == paid_by and str(given.get(one.purchase or "")) == purchase
            for one, given in (*made, *self.simulated)
        )

    async def _check_limits(
        self, agent: Agent, tool: AnyTool, args: JsonObject, over_limit: frozenset[str]
    ) -> Money | None:
        """Check a call against the limits; returns its price if a limit or the approval policy depends on it."""
        if tool.name in over_limit:
            count = agent.limits[tool.name].count
            raise _Refused(
                "limit.tool", f"not run: {agent.name} may call {tool.name} at most {count} times in an order"
            )
        if tool.price is None or (tool.paid_by is not None and not self._checks_ownership()):
            return None
        tool_limit, limits = agent.limits.get(tool.name, Limit()), self.team.limits
        bounded = tool_limit.money is not None or limits != TeamLimits()
        if not bounded and not self._approval_rule(tool, None)[1] and self._approval_threshold(tool) is None:
            return None
        try:
            price = await call_price(tool, args)
        except ToolRefused as error:
            if self.dry_run and is_simulated(args):
                # The price depends on the result of a call that was not made.
                return None
            raise _Refused("price", f"not run: {error}") from error
        if price is not None:
            expense, in_saga = self.expense(tool, args, price), self._expenses_in_effect()
            of_tool = [
                self.expenses[step.no] for step in self._counted_calls(agent, tool.name) if step.no in self.expenses
            ]
            _check_limit("limit.tool", Limit(money=tool_limit.money), of_tool, expense)
            _check_limit("limit.saga", limits.saga, in_saga, expense)
            _check_limit("limit.session", limits.session, [*self.spent.orders, *in_saga], expense)
        return price

    def _counted_calls(self, agent: Agent, tool: str) -> list[Step]:
        """An agent's steps with a tool in this saga that count against its limits."""
        whose = (tool, agent.name)
        return [
            step
            for step in self.saga.steps
            if (step.tool.name, step.call.agent) == whose and _counts_against_limits(step)
        ]

    def _expenses_in_effect(self) -> list[Expense]:
        return [
            self.expenses[step.no]
            for step in self.saga.steps
            if step.no in self.expenses and _counts_against_limits(step)
        ]

    def _approval_rule(self, tool: AnyTool, price: Money | None) -> tuple[str, str]:
        """The rule that applies, and why it requires an approval; the reason is empty if it doesn't."""
        policy = self.team.approvals.get(tool.name, tool.approval)
        threshold = self._approval_threshold(tool)
        if self.tainted and tool.effect is not Effect.READ:
            return "taint", f"{tool.name} was called after the agents had read text from third parties"
        if policy == "always" or (policy == "irreversible" and tool.effect is Effect.IRREVERSIBLE):
            return f"approval.{policy}", f"{tool.name} needs an approval"
        if threshold is not None and price is not None and price.amount > threshold:
            return "approval.above", f"{tool.name} costs {price}, which is above the limit for calls without approval"
        if threshold is not None and price is None and self._checks_ownership():
            return "approval.above", f"{tool.name} has no price that could be compared with the limit"
        return "allowlist", ""

    def _approval_threshold(self, tool: AnyTool) -> int | None:
        word, _, amount = self.team.approvals.get(tool.name, "").partition(" ")
        return int(amount) if word == "above" else None


def _counts_against_limits(step: Step) -> bool:
    """Whether a step counts: it ran, or may still run, and was not undone."""
    undone = step.compensation in {Compensation.DONE, Compensation.NOOP}
    return step.outcome is not Outcome.REFUSED and not undone


class _Refused(Exception):
    """The call is refused by this rule."""

    def __init__(self, rule: str, reason: str) -> None:
        super().__init__(reason)
        self.rule = rule


def _validated(args: type[BaseModel] | None, call: ModelCall, *, dry_run: bool) -> BaseModel:
    if args is None:
        raise _Refused("allowlist", f"not run: unknown tool {call['name'][:80]!r}")
    if (key := find_idempotency_key(call["args"])) and workflow.patched("guard: idempotency keys at any depth"):
        raise _Refused("schema", f"not run: {key}: Countermand sets idempotency keys itself: omit it")
    try:
        # Strict: true, "5", 1e2 and 5.0 are not integers. Parsed as JSON, in which dates and enumerations are strings.
        return args.model_validate_json(json.dumps(call["args"]), strict=True)
    except ValidationError as error:
        if dry_run and rejects_only_simulated(error):
            return UncheckedArgs(call["args"])
        raise _Refused("schema", describe_invalid_arguments(error)) from error
    except Exception as error:
        # A tool's validator may raise anything, which in workflow code would roll back the whole saga.
        raise _Refused("schema", f"not run: the arguments can't be checked: {type(error).__name__}: {error}") from error


def _check_limit(rule: str, limit: Limit, earlier: list[Expense], price: Expense) -> None:
    """Check one more call against a limit. It counts if it is not a part of an order that is already counted."""
    scope = rule.removeprefix("limit.")
    before, after = orders_in(earlier), orders_in([*earlier, price])
    if limit.count is not None and len(after) > max(limit.count, len(before)):
        raise _Refused(rule, f"not run: the limit of {limit.count} orders per {scope} is reached")
    if limit.money is None:
        return
    if price.currency != limit.money.currency:
        raise _Refused(
            rule, f"not run: a price of {price} can't be compared with the limit of {limit.money} per {scope}"
        )
    spent, total = (sum(one.amount for one in orders if one.currency == price.currency) for orders in (before, after))
    if total > max(limit.money.amount, spent):
        left = Money(amount=max(0, limit.money.amount - spent), currency=price.currency)
        raise _Refused(rule, f"not run: it costs {price}, but the limit per {scope} leaves {left}")
