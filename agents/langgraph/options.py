"""The options of ``wrap`` and ``transaction``, and what nesting does to each.

A wrapped graph or a block that runs within another joins its saga. Each of its options must then apply, or raise::

    with sagas.transaction():
        sagas.wrap(graph, policy=policy).invoke(...)    # The saga takes this policy.
        sagas.wrap(graph, keep_open=hour).invoke(...)   # Raises: the block decides when the saga ends.

Only options that differ from their defaults are checked.
"""

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from datetime import timedelta
from enum import Enum, auto
from types import NoneType
from typing import Any, Literal, Self, cast, get_args, get_origin

from langgraph.runtime import Runtime

from countermand.agents.langgraph.approvals import ApprovalForm
from countermand.agents.notices import NoticeRenderer, is_renderer
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.policy import Policy
from countermand.saga.model.reports import SagaReport
from countermand.saga.model.types import Principal
from countermand.saga.workflows.messages import RollbackMode

OnRollback = Literal["raise", "return"]
OnUndeclared = Literal["report", "refuse"]
OnFork = Literal["tell", "undo"]
InterruptMode = Literal["commit", "hold"]
OnInterrupt = InterruptMode | Mapping[str, InterruptMode]
"""What a pause means: for the whole graph, or by the path of its node."""

CommitCheck = Callable[[Any, SagaReport], bool | Awaitable[bool]]
"""The user's test of a run's final state and report. The saga commits only if that test passes."""

CHOSEN_ROLLBACK = "countermand_rollback"
"""The entry of a run's ``configurable`` that replaces the option ``rollback`` for one request."""

PrincipalSource = Principal | Callable[[Runtime[Any]], Principal]


class OptionNestingRule(Enum):
    """What happens to an option that an inner graph or block sets. It may always repeat an outer value.

    Attributes:
        SCOPE: It applies to the calls within that graph or block.
        SAGA: It applies to the whole saga. It raises if the saga already has another value.
        OUTERMOST_GRAPH: It applies within a block. It raises within a graph, because it needs a run's thread or result.
        OUTERMOST: It raises, because it decides how the saga begins or ends.
    """

    SCOPE = auto()
    SAGA = auto()
    OUTERMOST_GRAPH = auto()
    OUTERMOST = auto()


def _rule(nesting: OptionNestingRule, *, not_served: str = "") -> dict[str, object]:
    """The metadata of an option. ``not_served`` says why a served graph can't have it."""
    return {"nesting": nesting, "not_served": not_served}


def _is_a(*kinds: Any) -> Callable[[object], bool]:  # noqa: ANN401 - to a type checker, ``Callable`` is no class
    return lambda value: isinstance(value, kinds)


def _are_names(value: object) -> bool:
    """Whether a value is a collection of texts. Each letter of a text would count, and a generator only once."""
    if isinstance(value, str | bytes | Mapping) or not isinstance(value, Collection):
        return False
    return all(type(name) is str for name in cast("Collection[object]", value))


def _interrupt_modes(value: object) -> Mapping[object, object]:
    """The value of ``on_interrupt`` as a mapping, whichever form it has."""
    if isinstance(value, Mapping):
        return cast("Mapping[object, object]", value)
    return {} if value is None else {"*": value}


def _are_interrupt_modes(value: object) -> bool:
    return all(type(node) is str and mode in get_args(InterruptMode) for node, mode in _interrupt_modes(value).items())


@dataclass(frozen=True, kw_only=True)
class TransactionOptions:
    """The arguments of ``Countermand.wrap`` and ``Countermand.transaction``, whose docstrings describe them."""

    rollback: RollbackMode = field(default="on_refusal", metadata=_rule(OptionNestingRule.SCOPE))
    reads: Collection[str] = field(default=(), metadata=_rule(OptionNestingRule.SCOPE))
    undeclared: OnUndeclared = field(default="report", metadata=_rule(OptionNestingRule.SCOPE))

    principal: PrincipalSource | None = field(default=None, metadata=_rule(OptionNestingRule.SAGA))
    policy: Policy | None = field(default=None, metadata=_rule(OptionNestingRule.SAGA))
    approvals: ApprovalForm = field(
        default="structured",
        metadata=_rule(OptionNestingRule.SAGA, not_served="its approvals are decided in the inbox"),
    )
    progress: bool = field(
        default=False, metadata=_rule(OptionNestingRule.SAGA, not_served="nobody reads its custom stream")
    )

    check: CommitCheck | None = field(default=None, metadata=_rule(OptionNestingRule.OUTERMOST_GRAPH))
    may_end_early: Collection[str] = field(default=(), metadata=_rule(OptionNestingRule.OUTERMOST_GRAPH))
    on_interrupt: OnInterrupt | None = field(default=None, metadata=_rule(OptionNestingRule.OUTERMOST_GRAPH))
    on_fork: OnFork = field(
        default="tell",
        metadata=_rule(OptionNestingRule.OUTERMOST_GRAPH, not_served="its user chooses what each edit undoes"),
    )

    keep_open: timedelta | None = field(default=None, metadata=_rule(OptionNestingRule.OUTERMOST))
    on_rollback: OnRollback = field(default="raise", metadata=_rule(OptionNestingRule.OUTERMOST))
    notice: NoticeRenderer | None = field(default=None, metadata=_rule(OptionNestingRule.OUTERMOST))
    idempotency_key: str | None = field(default=None, metadata=_rule(OptionNestingRule.OUTERMOST))

    def __post_init__(self) -> None:
        """Reject invalid options now; otherwise they would be noticed only after an effect."""
        self._check_keep_open()
        self._check_choices()
        if self.rollback == "on_request" and self.keep_open:
            raise ValueError("keep_open rolls back if no message comes, which rollback='on_request' forbids: omit one")
        self._check_types()

    def _check_keep_open(self) -> None:
        if self.keep_open is None:
            return
        is_positive_time = type(self.keep_open) is timedelta and self.keep_open > timedelta()
        if not is_positive_time:
            raise ValueError(f"keep_open is {self.keep_open!r}: pass a positive timedelta")

    def _check_choices(self) -> None:
        """Raise ``ValueError`` if an option whose type is a ``Literal`` has none of that type's values."""
        for option in fields(self):
            given = getattr(self, option.name)
            allowed = get_args(option.type)
            if get_origin(option.type) is Literal and given not in allowed:
                choices = " or ".join(repr(choice) for choice in allowed)
                raise ValueError(f"{option.name} is {given!r}: pass {choices}")

    def _check_types(self) -> None:
        """Raise ``TypeError`` for the mistakes that an application without a type checker may make."""
        names = "a list of names, such as ['search', 'get_*']"
        expected: dict[str, tuple[Callable[[object], bool], str]] = {
            "check": (_is_a(Callable, NoneType), "a function that takes the state and the report"),
            "notice": (
                is_renderer,
                "a function that returns a text, or a dict of those for notice, approval, keep and reply",
            ),
            "reads": (_are_names, names),
            "may_end_early": (_are_names, names),
            "on_interrupt": (_are_interrupt_modes, "'commit' or 'hold', or one for each node: {'listen': 'commit'}"),
            "principal": (_is_a(Principal, Callable, NoneType), "Principal(user=...), or a function that returns one"),
            "policy": (_is_a(Policy, NoneType), "Policy(...)"),
            "progress": (_is_a(bool), "True or False"),
        }
        for option, (is_valid, advice) in expected.items():
            given = getattr(self, option)
            if not is_valid(given):
                raise TypeError(f"{option} is {given!r}: pass {advice}")

    @property
    def is_strict(self) -> bool:
        """Whether the effects of a run only make sense together, so that any gap in its work rolls it back."""
        return self.rollback == "on_refusal"

    def for_request(self, rollback: object) -> Self:
        """These options with a request's own ``rollback``, if it has one. Raises ``ValueError`` for an invalid one."""
        return self if rollback is None else replace(self, rollback=rollback)

    def explicitly_set(self) -> dict[str, object]:
        """The options that differ from their defaults, by name. An empty list counts as the default."""
        return {
            option.name: value
            for option in fields(self)
            if (value := getattr(self, option.name)) and value != option.default
        }

    def check_servable(self) -> None:
        """Raise ``CountermandError`` for an option that would have no effect in a served graph."""
        if "commit" in _interrupt_modes(self.on_interrupt).values():
            raise CountermandError(
                f"a served graph can't have on_interrupt={self.on_interrupt!r}, as its next message is new input: "
                "end each turn at END"
            )
        for name, value in self.explicitly_set().items():
            if reason := _NOT_SERVED[name]:
                raise CountermandError(
                    f"a served graph can't have {name}={value!r}, as {reason}: serve a graph that is wrapped without it"
                )


# These fail on import if an option has no rule.
NESTING: dict[str, OptionNestingRule] = {
    option.name: option.metadata["nesting"] for option in fields(TransactionOptions)
}
_NOT_SERVED: dict[str, str] = {option.name: option.metadata["not_served"] for option in fields(TransactionOptions)}


def nest(
    inner: TransactionOptions, outer: Sequence[TransactionOptions], *, in_graph: bool, fixed: Collection[str] = ()
) -> TransactionOptions:
    """Return the options that a saga has once a graph or a block has joined it.

    Args:
        inner: The options of that graph or block.
        outer: The saga's options, followed by those of the graphs and blocks around the inner one.
        in_graph: Whether one of these is a graph.
        fixed: The options that the saga has acted on, and so can't take any more, even if they were not set.

    Raises:
        CountermandError: An option of ``inner`` can't apply.
    """
    saga = outer[0]
    for name, value in inner.explicitly_set().items():
        if any(getattr(options, name) == value for options in outer):
            continue
        match NESTING[name]:
            case OptionNestingRule.SCOPE:
                pass
            case OptionNestingRule.SAGA:
                saga = _supply(saga, name, value, is_fixed=name in fixed)
            case OptionNestingRule.OUTERMOST_GRAPH:
                if in_graph:
                    raise CountermandError(
                        f"{name}={value!r} can't apply within another graph: pass it to the outermost wrap()"
                    )
            case OptionNestingRule.OUTERMOST:
                raise CountermandError(
                    f"{name}={value!r} is for a whole saga, and can't apply within another graph or block: "
                    "pass it to the outermost one, or omit it"
                )
    return saga


def _supply(saga: TransactionOptions, name: str, value: object, *, is_fixed: bool) -> TransactionOptions:
    """Give a saga the value of an option that it has left open. Raises ``CountermandError`` if it has another."""
    if name not in saga.explicitly_set() and not is_fixed:
        return replace(saga, **{name: value})
    if callable(value) or callable(getattr(saga, name)):
        # A principal that is a function has a value only within a task. ``CallScope`` compares that at each step.
        return saga
    raise CountermandError(
        f"a saga has one {name} option, and already has another than {value!r}: "
        "pass it only to the outermost wrap() or transaction()"
    )
