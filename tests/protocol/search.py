"""Breadth-first search through every state that a saga can reach, so that a counterexample is as short as possible."""

from collections import deque
from collections.abc import Sequence
from itertools import product
from typing import NamedTuple

from tests.protocol.faults import faults
from tests.protocol.invariants import has_ended, violation
from tests.protocol.rules import ALL_RULES, Rules
from tests.protocol.state import State, Tool
from tests.protocol.workflows import Successors, progress

NEVER_ENDS = "I10: a saga never ends"


class Bounds(NamedTuple):
    """The size of a search: how many steps a saga has, and how many faults and interventions happen to it."""

    steps: int
    faults: int

    def __str__(self) -> str:
        return f"{self.steps} step{'s'[: self.steps > 1]}, {self.faults} fault{'s'[: self.faults > 1]}"

    def sagas(self) -> list[State]:
        """A saga for every combination of tools; only the last one may be irreversible, as in a valid plan."""
        kinds: tuple[Tool, ...] = ("fenced", "unfenced", "optional", "irreversible")
        combinations = product(kinds, repeat=self.steps)
        return [State.initial(tools, self.faults) for tools in combinations if "irreversible" not in tools[:-1]]


class Result(NamedTuple):
    """How many states and transitions were found, and the first violation with the shortest way to it."""

    states: int
    transitions: int
    violated: str | None = None
    trace: tuple[str, ...] = ()


class _Graph:
    """The states found so far, by number, and the transition that first led to each."""

    def __init__(self, start: State) -> None:
        self.states = [start]
        self.numbers = {start: 0}
        self.found_by = [(-1, ", ".join(start.tools))]
        self.transitions = 0

    def add(self, origin: int, successors: Successors) -> list[int]:
        """Add what follows a state; returns the numbers of its successors."""
        numbers: list[int] = []
        for name, state in successors:
            number = self.numbers.setdefault(state, len(self.states))
            if number == len(self.states):
                self.states.append(state)
                self.found_by.append((origin, name))
            numbers.append(number)
        self.transitions += len(numbers)
        return numbers

    def result(self, violated: str | None = None, at: int = -1) -> Result:
        """The search's result, with the way to the state that violates an invariant."""
        trace: list[str] = []
        while at >= 0:
            at, name = self.found_by[at]
            trace.append(name)
        return Result(len(self.states), self.transitions, violated, tuple(reversed(trace)))


def search(saga: State, rules: Rules = ALL_RULES) -> Result:
    """Check every state that a saga can reach under these rules."""
    graph = _Graph(saga)
    follows: list[list[int]] = []
    # The list grows during the iteration, and its order is that of a breadth-first search.
    for number, state in enumerate(graph.states):
        if (violated := violation(state)) is not None:
            return graph.result(violated, number)
        follows.append(graph.add(number, progress(state, rules)))
        if not follows[number] and not has_ended(state):
            return graph.result(NEVER_ENDS, number)
        graph.add(number, faults(state, rules))
    endless = _on_a_cycle(follows)
    return graph.result() if endless is None else graph.result(NEVER_ENDS, endless)


def _on_a_cycle(follows: Sequence[Sequence[int]]) -> int | None:
    """A state that can be reached from itself without a fault; None if every saga ends once its faults are over."""
    ways_in = [0] * len(follows)
    for successors in follows:
        for number in successors:
            ways_in[number] += 1
    free = deque(number for number, ways in enumerate(ways_in) if ways == 0)
    while free:
        for number in follows[free.popleft()]:
            ways_in[number] -= 1
            if ways_in[number] == 0:
                free.append(number)
    return next((number for number, ways in enumerate(ways_in) if ways > 0), None)
