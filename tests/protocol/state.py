"""The variables of the model: one saga, the workflows that run and undo it, its providers, and late requests."""

from typing import Literal, NamedTuple

Tool = Literal["fenced", "unfenced", "optional", "irreversible"]
"""What a step calls.

``fenced``: a provider that rejects a call which arrives after its undo. ``unfenced``: one that may accept it.
``optional``: a fenced call that is allowed to fail. ``irreversible``: a call without an undo.
"""

Call = Literal["", "sent", "sent again", "done", "refused", "unknown"]
"""A step's forward call, as a ledger has it; empty if it was not made."""

Undo = Literal["", "due", "due again", "sent", "alone", "done", "failed", "residual", "given up"]
"""A step's undo, as a ledger has it.

``alone``: an optional step that failed is undone at once, by itself. ``residual``: the rollback could not undo it, or a
later step; it is undone when the provider is back, or an operator gives it up.
"""

RunState = Literal[
    "", "open", "failed", "compensating", "committed", "compensated", "needs attention", "held",
    "lost", "lost residuals",
]  # fmt: skip
"""The state of a workflow; empty if it does not exist.

``failed``: it takes no more steps. ``needs attention``: it has residuals, and starts
the workflow that holds them; then they are ``held``. ``lost``: it was terminated or timed out; ``lost residuals``:
while it needed attention.
"""

SENT = frozenset({"sent", "sent again", "alone"})
"""Calls and undos whose answer a workflow waits for."""

IN_ORDER = frozenset({"due", "due again", "sent"})
"""Undos of a rollback that have not ended; it runs one after the other."""

RUNNING = frozenset({"open", "failed", "compensating", "needs attention"})


class Step(NamedTuple):
    """One row of a workflow's ledger."""

    call: Call = ""
    undo: Undo = ""

    @property
    def may_be_in_effect(self) -> bool:
        """Whether, for all that this ledger says, the step has an effect now."""
        return self.call not in {"", "refused"} and self.undo != "done"

    @property
    def unsettled(self) -> bool:
        """Whether the step may have an effect now, or get one from a call that is on its way."""
        return self.may_be_in_effect or self.call == "unknown"


Ledger = tuple[Step, ...]


class Run(NamedTuple):
    """A workflow and its ledger.

    Attributes:
        state: Where it is.
        steps: Its ledger.
        cancelled: A cancel was delivered. The workflow's own code may have swallowed it.
        reset: The saga was reset: this run continues from an earlier point, or belongs to the time before.
    """

    state: RunState = ""
    steps: Ledger = ()
    cancelled: bool = False
    reset: bool = False


class Effect(NamedTuple):
    """What the provider did for one step's key.

    Attributes:
        made: How often the call took effect.
        undone: How often it was undone.
        tombstone: The provider rejects any further call with this key.
        outage: Whether the provider fails to undo it: now, or earlier.
    """

    made: int = 0
    undone: int = 0
    tombstone: bool = False
    outage: Literal["", "now", "over"] = ""

    @property
    def in_effect(self) -> bool:
        """Whether the step has an effect now."""
        return self.made > self.undone


Request = tuple[int, Literal["call", "undo"]]


class State(NamedTuple):
    """A state of the model.

    Attributes:
        tools: What each step calls. It never changes.
        faults: How many more faults and interventions may happen.
        saga: The newest run of the saga's workflow, in its worker's memory.
        history: The same run as Temporal has recorded it. It differs only if a call is sent before it is recorded.
        recovery: The newest segment that recovers the saga.
        revocation: The newest segment that revokes it.
        earlier: What the runs before these did.
        stalled: The ledger that a slow janitor has read, and is about to start a recovery with.
        effects: What the provider did, by step.
        late: Requests on their way whose answer nobody waits for.
        has_committed: A run before a reset has committed.
        overtaken: An effect was undone before a later one.
    """

    tools: tuple[Tool, ...]
    faults: int
    saga: Run
    history: Run
    recovery: Run = Run()
    revocation: Run = Run()
    earlier: Ledger = ()
    stalled: Ledger = ()
    effects: tuple[Effect, ...] = ()
    late: frozenset[Request] = frozenset()
    has_committed: bool = False
    overtaken: bool = False

    @classmethod
    def initial(cls, tools: tuple[Tool, ...], faults: int) -> State:
        """A saga that has not called anything."""
        run = Run("open", (Step(),) * len(tools))
        return cls(tools, faults, saga=run, history=run, effects=(Effect(),) * len(tools))

    @property
    def runs(self) -> tuple[Run, Run, Run]:
        """The newest run of each workflow."""
        return self.saga, self.recovery, self.revocation
