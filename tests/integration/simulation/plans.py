"""Random plans of the simulated tools."""

from random import Random

from countermand import Plan, PlannedStep, SagaOptions
from tests.integration.simulation.tools import NOTIFY, REVERSIBLE


def random_plan(draw: Random) -> Plan:
    """Groups of steps, some of which take the result of an earlier one; an irreversible step, if any, at the end."""
    groups: list[tuple[PlannedStep, ...]] = []
    for _ in range(draw.randint(1, 4)):
        before = sum(map(len, groups))
        groups.append(tuple(_step(draw, before) for _ in range(draw.choice((1, 1, 1, 2, 3)))))
    if draw.random() < 0.2:
        groups[-1] = (*groups[-1], PlannedStep(tool=NOTIFY.name))
    return Plan(steps=tuple(groups), options=SagaOptions(fast_path=draw.random() < 0.7))


def _step(draw: Random, before: int) -> PlannedStep:
    tool = draw.choice(REVERSIBLE).name
    if before and draw.random() < 0.3:
        return PlannedStep(tool=tool, results={"source": (draw.randint(1, before), "id")})
    return PlannedStep(tool=tool)
