"""The options of a replay, and what they mean for one bundle."""

import re
from collections.abc import Callable, Collection
from dataclasses import dataclass
from fnmatch import fnmatchcase

from langchain_core.tools import BaseTool

from countermand.saga.model.errors import CountermandError
from countermand.saga.model.reports import SagaState
from countermand.testing.fault_injection import FAULTS_AT_A_WRITE, FaultPoint, InjectedFault
from countermand.testing.replay.bundle import ReplayBundle
from countermand.testing.replay.player import RealTools

_KINDS = {fault.replace(" ", "-"): fault for fault in FAULTS_AT_A_WRITE}

_AT_THE_PROVIDER = {InjectedFault.LATE_REQUEST, InjectedFault.REPEATED_REQUEST}
"""The faults that only the provider sees, so that a recording can't tell their outcome."""


class ReplayOptionInvalid(CountermandError):
    """An option of a replay does not fit its bundle; the message says what to pass instead."""


@dataclass(frozen=True, kw_only=True)
class ReplayOptions:
    """How to run a bundle. The fields are the arguments of ``replay_bundle``."""

    ending: SagaState | None = None
    real: Collection[str] = ()
    tools: Collection[BaseTool] = ()
    state: Callable[[], object] | None = None
    fault: str = ""
    volatile: str = ""
    context: object = None
    record: bool = False

    def __post_init__(self) -> None:
        if isinstance(self.real, str):
            raise TypeError(f"real is {self.real!r}: pass a list of names, such as ['book_*']")
        if self.state and not self.real:
            raise ReplayOptionInvalid(
                "a state shows only what real tools do: name them with real= or --real, such as '*'"
            )
        try:
            re.compile(self.volatile)
        except re.error as error:
            raise ReplayOptionInvalid(
                f"volatile is {self.volatile!r}, which is no regular expression: {error}"
            ) from error

    def real_tools(self, bundle: ReplayBundle, reads: Collection[str], handoffs: Collection[str]) -> RealTools:
        """The tools that run, given the patterns that the graph lists as ``reads``. Raises ``ReplayOptionInvalid``."""
        tools = bundle.tools | {lookup.tool for lookup in bundle.lookups}
        for pattern in self.real:
            if not any(fnmatchcase(name, pattern) for name in tools):
                known = ", ".join(sorted(tools))
                raise ReplayOptionInvalid(f"real has {pattern!r}, but the bundle's tools are {known}")
        # ``part_of_graph`` names the undeclared tools that must run because no result can replace them, such as a
        # handoff. But a file alone must not make a tool run: the user has to list it in ``real``, or the graph's code
        # has to call it harmless, in ``reads`` or by marking it as a handoff.
        steering = set(handoffs)
        for pattern in reads:
            steering.update(name for name in bundle.runs.part_of_graph if fnmatchcase(name, pattern))
        real = RealTools(["*"] if self.record else self.real, steering)

        needed = sorted({name for name in bundle.runs.part_of_graph if not real.includes_undeclared(name)})
        if needed:
            raise ReplayOptionInvalid(
                f"the bundle has no results for {', '.join(needed)}, which steer the graph or call other tools: "
                "let them run with real= or --real, or list them in wrap(reads=[...])"
            )
        return real

    def fault_point(self, bundle: ReplayBundle, real: RealTools) -> FaultPoint:
        """Where to inject the ``fault``. Raises ``ReplayOptionInvalid``."""
        if not self.fault:
            return FaultPoint(InjectedFault.NONE)
        target, _, kind = self.fault.partition(":")
        fault = _KINDS.get(kind.replace(" ", "-") or "refusal")
        if fault is None:
            raise ReplayOptionInvalid(f"the fault's kind is {kind!r}: use one of {', '.join(_KINDS)}")

        called = [step.tool for step in bundle.steps]
        # The target is the name of a tool, or the number of a step.
        indexes = [index for index, tool in enumerate(called) if target in {tool, str(index + 1)}]
        if not indexes:
            steps = ", ".join(f"{number} {tool}" for number, tool in enumerate(called, start=1)) or "none"
            raise ReplayOptionInvalid(
                f"the fault is at {target!r}: use the tool or the number of a step; they are {steps}"
            )

        index = indexes[0]
        tool = called[index]
        if fault in _AT_THE_PROVIDER and not real.includes(tool):
            raise ReplayOptionInvalid(
                f"only the provider knows the outcome of a {fault}: let {tool} run with real= or --real"
            )
        return FaultPoint(fault, tool, earlier=called[:index].count(tool))
