"""The plan of a drill: the calls from whose results a tool's canary is filled, and then the tool's own."""

from typing import cast

from pydantic import JsonValue

from countermand.saga.model.plan import Plan, PlannedStep
from countermand.saga.model.policy import Policy
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import SagaOptions


def drill_of(tool: AnyTool, options: SagaOptions) -> Plan:
    """The calls of a tool's drill, each made once; the last one is the tool's."""
    # The tool's author chose the canary's arguments, and declared them harmless.
    return Plan(
        steps=tuple(step for step, _ in drill_calls(tool)),
        policy=Policy(check_ownership=False, check_payment=False),
        options=options,
    )


def drill_calls(tool: AnyTool) -> list[tuple[PlannedStep, AnyTool]]:
    """The steps of a tool's drill, each with its tool."""
    steps: dict[str, tuple[PlannedStep, AnyTool]] = {}
    _add(tool, steps)
    return list(steps.values())


def _add(tool: AnyTool, steps: dict[str, tuple[PlannedStep, AnyTool]]) -> int:
    """Add a tool's call after those that it needs; returns its number."""
    if tool.name not in steps:
        args: dict[str, JsonValue] = {}
        results: dict[str, tuple[int, str] | list[tuple[int, str]]] = {}
        for name, value in (tool.canary or {}).items():
            if isinstance(value, tuple):
                results[name] = (_add(value[0], steps), value[1])
            elif isinstance(value, list) and value and isinstance(value[0], tuple):
                sources = cast("list[tuple[AnyTool, str]]", value)
                results[name] = [(_add(source, steps), field) for source, field in sources]
            else:
                args[name] = cast("JsonValue", value)
        steps[tool.name] = PlannedStep(tool=tool.name, args=args, results=results, waive_approval="a drill"), tool
    return list(steps).index(tool.name) + 1
