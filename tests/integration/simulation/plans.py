"""Random plans of the simulated tools."""

from collections.abc import Callable
from random import Random

from countermand.saga.model.tool_spec import ToolSpec
from tests.integration.simulation.tools import NOTIFY, OUTBOX, PAGE, REVERSIBLE, TEXT, TOOLS
from tests.support.plans import Plan, PlannedStep

Filter = Callable[[ToolSpec], bool]


def random_plan(draw: Random, may_call: Filter = lambda _: True) -> Plan:
    """Groups of steps, some of which take an earlier result; only queued calls are irreversible before the end."""
    groups: list[tuple[PlannedStep, ...]] = []
    for _ in range(draw.randint(1, 4)):
        steps = (step for group in groups for step in group)
        before = [no for no, step in enumerate(steps, start=1) if not TOOLS[step.tool].outbox]
        groups.append(tuple(_step(draw, before, may_call) for _ in range(draw.choice((1, 1, 1, 2, 3)))))
    if draw.random() < 0.2:
        pivot = draw.choice([*filter(may_call, (NOTIFY, PAGE, TEXT))])
        groups[-1] = (*groups[-1], PlannedStep(tool=pivot.name))
    return Plan(steps=tuple(groups))


def _step(draw: Random, before: list[int], may_call: Filter) -> PlannedStep:
    tool = draw.choice([*filter(may_call, OUTBOX if draw.random() < 0.1 else REVERSIBLE)]).name
    if before and draw.random() < 0.3:
        return PlannedStep(tool=tool, results={"source": (draw.choice(before), "id")})
    return PlannedStep(tool=tool)
