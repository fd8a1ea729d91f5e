"""The options of a replay, and what they mean for one bundle."""

import re
from collections.abc import Callable, Collection
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import cast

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
    """How to run a conversation. The fields are the arguments of ``replay_bundle`` and ``check``."""

    state: Callable[[], object] | None = None
    stage: Callable[[], object] | None = None
    recorded: Collection[str] = ()
    tools: Collection[BaseTool] = ()
    ending: SagaState | None = None
    volatile: str = ""
    context: object = None

    def __post_init__(self) -> None:
        if isinstance(self.recorded, str):
            raise TypeError(f"recorded is {self.recorded!r}: pass a list of names, such as ['search_*']")
        if not isinstance(cast("object", self.state), Callable | None):
            raise TypeError(f"state is a {type(self.state).__name__}: pass the function that returns it")
        try:
            re.compile(self.volatile)
        except re.error as error:
            raise ReplayOptionInvalid(
                f"volatile is {self.volatile!r}, which is no regular expression: {error}"
            ) from error

    @property
    def observes_providers(self) -> bool:
        """Whether there is a state to judge by: the user's, or what the probes find, which only real tools may ask."""
        return self.state is not None or not self.recorded

    def real_tools(self, bundle: ReplayBundle, harmless: Collection[str]) -> RealTools:
        """The tools that run, given the patterns of the graph's reads and handoffs. Raises ``ReplayOptionInvalid``."""
        for pattern in {*self.recorded} - {"*"}:
            if not any(fnmatchcase(name, pattern.removeprefix("!")) for name in bundle.tools):
                known = ", ".join(sorted(bundle.tools))
                raise ReplayOptionInvalid(f"recorded has {pattern!r}, but the bundle's tools are {known}")
        # No result can replace a handoff. But a file alone must not make a tool run: the user has to allow that, or the
        # graph's code has to call the tool harmless.
        steering = {name for name in bundle.part_of_graph for pattern in harmless if fnmatchcase(name, pattern)}
        real = RealTools(self.recorded, steering)

        if needed := [name for name in bundle.part_of_graph if not real.includes_undeclared(name)]:
            raise ReplayOptionInvalid(
                f"the bundle has no results for {', '.join(needed)}, which steer the graph or call other tools: "
                f"to let each run, add an exception such as '!{needed[0]}' to recorded= or --recorded"
            )
        return real


def fault_point(fault: str, bundle: ReplayBundle, real: RealTools) -> FaultPoint:
    """Read a fault such as ``book``, ``2:kill`` or ``2-book:rollback``. Raises ``ReplayOptionInvalid``."""
    target, _, name = fault.partition(":")
    kind = _KINDS.get(name.replace(" ", "-") or "refusal")
    if kind is None:
        raise ReplayOptionInvalid(f"the fault's kind is {name!r}: use one of {', '.join(_KINDS)}")

    called = [step.tool for step in bundle.steps]
    labels = [f"{number}-{tool}" for number, tool in enumerate(called, start=1)]
    index = next((index for index, label in enumerate(labels) if target in {label, *label.split("-", 1)}), None)
    if index is None:
        raise ReplayOptionInvalid(
            f"the fault is at {target!r}: use the tool or the number of a step; they are {', '.join(labels) or 'none'}"
        )

    tool = called[index]
    if kind in _AT_THE_PROVIDER and not real.includes(tool):
        raise ReplayOptionInvalid(f"only the provider knows the outcome of a {kind}, so {tool} can't be recorded")
    return FaultPoint(kind, tool, earlier=called[:index].count(tool))
