"""What happens in one run, as data: what the warehouse does with each request, and what its tool declares."""

from dataclasses import dataclass
from random import Random
from typing import Literal

from tests.integration.simulation.answers.dialects import MCP_SHAPES, WORDINGS, Dialect, Shape
from tests.integration.simulation.shop.scenario import BATCH_DEADLINE, DEFAULT_LAG

Reaction = Literal["accepts", "refuses", "fills a part", "changes a value", "never arrives", "answer lost", "late"]
"""What happens to a request for an order of two lines.

``fills a part``: only the first line is ordered. ``changes a value``: both lines have another item. The last three end
in a timeout: with no effect, after the effect, or before an effect that lands ``late``.
"""

UndoReaction = Literal["works", "too late", "never arrives", "answer lost"]
"""What happens to a step's undos. ``too late`` refuses all of them, and the timeouts meet only the first."""

Lookup = Literal["none", "key", "values", "restorable"]
"""A probe by key or by values, or the ``read`` of an update, whose object has a field for each line."""

TIMEOUTS: tuple[Reaction, ...] = ("never arrives", "answer lost", "late")
WRONG_EFFECTS: tuple[Reaction, ...] = ("fills a part", "changes a value")

DELAY = 18
"""The seconds after which a late request lands."""

_CALL_SHAPES: tuple[Shape, ...] = (
    "text", "text", "dict", "dict", "model", "dataclass", "optional", "bool", "none", *MCP_SHAPES,
)  # fmt: skip
_UNDO_SHAPES: tuple[Shape, ...] = (
    "none", "none", "none", "bool", "response", "text", "text", "dict", "dict", "model", "dataclass", *MCP_SHAPES,
)  # fmt: skip


@dataclass(frozen=True)
class Tool:
    """What the code of the tool and of its undo does.

    Attributes:
        answers: Those of a call.
        undo_answers: Those of an undo.
        raises_refusals: Whether a call raises ``Refused``, instead of returning an answer.
        swallows_timeouts: Whether a call catches its client's timeout, and returns an answer.
    """

    answers: Dialect
    undo_answers: Dialect
    raises_refusals: bool = False
    swallows_timeouts: bool = False


@dataclass(frozen=True)
class Declaration:
    """What the tool declares. ``success``, ``partly_done`` and ``undo_success`` are each there or not.

    Attributes:
        refusals: Whether it lists only the ``raised`` class, or ``all``: a function for the returned refusals too.
        key: Whether the warehouse answers a repeated key with its first answer.
        undo_by: An undo by ``reference`` needs no result, as the order has the call's key. It is declared as by id.
        says_incomplete: Whether a probe by key returns ``INCOMPLETE`` for a wrong order, and not the tool's answer.
    """

    success: bool = False
    refusals: Literal["raised", "all"] | None = None
    partly_done: bool = False
    undo_success: bool = False
    lookup: Lookup = "none"
    says_incomplete: bool = False
    key: bool = False
    undo_by: Literal["id", "reference", "key", "values"] = "id"
    lands_within: int | None = None
    visible_within: int | None = None


@dataclass(frozen=True)
class Order:
    """One call. The last of its ``reactions`` holds for all further requests."""

    reactions: tuple[Reaction, ...] = ("accepts",)
    undo: UndoReaction = "works"
    item: str = "tea"


@dataclass(frozen=True)
class Scenario:
    """One saga. If it ``fails``, a further step after its orders is refused.

    Attributes:
        lag: The seconds until a lookup shows a change.
        has_older_order: Whether a stranger has ordered tea before.
        deadline: The saga's recovery timeout, in seconds.
        seed: Determines the short delays of all messages.
    """

    tool: Tool
    declaration: Declaration
    orders: tuple[Order, ...] = (Order(),)
    fails: bool = False
    lag: float = 0
    has_older_order: bool = False
    deadline: int = BATCH_DEADLINE
    seed: int = 0

    @property
    def reactions(self) -> set[Reaction]:
        """All that the warehouse may do with a call."""
        return {reaction for order in self.orders for reaction in order.reactions}

    @property
    def must_be_rejected(self) -> bool:
        """Whether nothing could tell the tool's failures from its successes."""
        declared = self.declaration
        if declared.lookup != "none" or declared.success or self.tool.answers.shape == "none":
            return False
        return self.tool.answers.is_mcp or not declared.refusals


def random_scenario(seed: int) -> Scenario:
    """A scenario whose declaration is true. Some of them say too little, and must be rejected."""
    draw = Random(seed)  # noqa: S311 - not a secret
    tool = _tool(draw)
    orders = tuple(_order(draw, tool, item) for item in draw.choice((("tea",), ("tea", "rice"), ("tea", "tea"))))
    fails = draw.random() < 0.5
    lag = draw.choice((0, 0, 2.9, 9.7))
    has_older_order = draw.random() < 0.3
    deadline = draw.choice((30, 30, BATCH_DEADLINE))
    while True:
        declared = _declaration(draw)
        # The ``read`` of an update must not lag.
        shown_after = 0 if declared.lookup == "restorable" else lag
        scenario = Scenario(tool, declared, orders, fails, shown_after, has_older_order, deadline, seed)
        if is_true(scenario):
            return scenario


def _tool(draw: Random) -> Tool:
    answers = Dialect(draw.choice(_CALL_SHAPES), draw.choice(WORDINGS))
    has_no_answer = answers.shape == "none"
    return Tool(
        answers,
        Dialect(draw.choice(_UNDO_SHAPES), draw.choice(WORDINGS)),
        raises_refusals=has_no_answer or draw.random() < 0.2,
        swallows_timeouts=not has_no_answer and draw.random() < 0.75,
    )


def _order(draw: Random, tool: Tool, item: str) -> Order:
    faults: list[Reaction] = ["refuses", "refuses", *TIMEOUTS]
    if tool.answers.shape != "none":
        faults += ("fills a part", *WRONG_EFFECTS)
    reactions: list[Reaction] = draw.choices(faults, k=draw.choice((0, 0, 0, 1, 1, 1, 2)))
    # A shop that is short of an item may stay so, whereas timeouts end.
    if not reactions or reactions[-1] in TIMEOUTS or draw.random() < 0.5:
        reactions.append("accepts")
    undo = draw.choice(("works", "works", "works", "works", "too late", "too late", "never arrives", "answer lost"))
    return Order(tuple(reactions), undo, item)


def _declaration(draw: Random) -> Declaration:
    lookup = draw.choice(("none", "none", "key", "values", "values", "restorable"))
    is_update = lookup == "restorable"
    return Declaration(
        success=draw.random() < 0.55,
        refusals=draw.choice((None, None, "raised", "all", "all")),
        partly_done=draw.random() < 0.35,
        undo_success=not is_update and draw.random() < 0.4,
        lookup=lookup,
        says_incomplete=lookup == "key" and draw.random() < 0.5,
        key=draw.random() < 0.35,
        undo_by="id" if is_update else draw.choice(("id", "id", "reference", "key", "key", "values")),
        lands_within=draw.choice((None, 0, 0, DELAY)),
        visible_within=draw.choice((None, DEFAULT_LAG)),
    )


# Whether a declaration is true.


def is_true(scenario: Scenario) -> bool:
    """Whether the declaration fits all that the tool and the warehouse do in this scenario."""
    return all(holds(scenario) for holds in (_are_results_true, _is_lookup_true, _is_undo_true, _are_times_true))


def _are_results_true(scenario: Scenario) -> bool:
    tool, declared = scenario.tool, scenario.declaration
    if tool.answers.shape == "none":
        return not (declared.success or declared.partly_done or declared.refusals == "all")
    returns_refusal = not tool.raises_refusals and "refuses" in scenario.reactions
    has_wrong_effect = not scenario.reactions.isdisjoint(WRONG_EFFECTS)
    returns_timeout = tool.swallows_timeouts and not scenario.reactions.isdisjoint(TIMEOUTS)
    if not tool.answers.names_order:
        # All its failures look the same, so it may call them refusals only if they all are.
        matches_too_much = declared.refusals == "all" and (has_wrong_effect or returns_timeout)
        if declared.partly_done or matches_too_much:
            return False
    if declared.success or not declared.refusals or scenario.must_be_rejected:
        return True
    # ``refusals`` alone says that every other result is a success.
    misses_refusal = returns_refusal and declared.refusals == "raised"
    misses_wrong_effect = has_wrong_effect and not declared.partly_done
    return not (returns_timeout or misses_refusal or misses_wrong_effect)


def _is_lookup_true(scenario: Scenario) -> bool:
    declared = scenario.declaration
    if declared.lookup == "restorable":
        # Each call has an object of its own, or the second would have nothing to change.
        return len({order.item for order in scenario.orders}) == len(scenario.orders)
    if declared.lookup == "key" and not scenario.reactions.isdisjoint(WRONG_EFFECTS):
        # Whatever the probe finds would otherwise count as done, and False or None as no effect.
        is_judged = scenario.tool.answers.names_order and (declared.success or declared.partly_done)
        return declared.says_incomplete or is_judged
    return True


def _is_undo_true(scenario: Scenario) -> bool:
    tool, declared = scenario.tool, scenario.declaration
    if declared.undo_success and tool.undo_answers.shape in {"none", "bool", "response"}:
        return False
    match declared.undo_by:
        case "id":
            return declared.lookup == "restorable" or tool.answers.names_order
        case "key":
            return declared.key
        case "values":
            # It removes the newest equal order, so it is not safe to repeat, and misses an order with other values.
            is_repeated = any(order.undo == "answer lost" for order in scenario.orders)
            has_equal_calls = len({order.item for order in scenario.orders}) < len(scenario.orders)
            return not (is_repeated or has_equal_calls) and scenario.reactions.isdisjoint(WRONG_EFFECTS)
        case "reference":
            return True


def _are_times_true(scenario: Scenario) -> bool:
    declared = scenario.declaration
    if declared.lands_within != 0:
        return True
    return "late" not in scenario.reactions and (not scenario.lag or declared.visible_within is not None)
