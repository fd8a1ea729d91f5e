"""``countermand replay run``: run a bundle's saga again, optionally with faults."""

import pkgutil
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter
from pydantic import ValidationError

from countermand import Money, SagaState, Settings
from countermand.testing import load_tools
from order_desk.cli.output import Json, print_json, print_line, usage_error
from order_desk.rerun import WorldRerun, run_in_world
from order_desk.world.control import list_operations
from order_desk.world.faults import FaultRequest

_EXIT_CODES = {
    SagaState.COMMITTED: 0,
    SagaState.COMPENSATED: 3,
    SagaState.NEEDS_ATTENTION: 4,
    SagaState.OPEN: 4,
    SagaState.COMPENSATING: 6,
    SagaState.PARTLY_COMPENSATED: 8,
}
"""As in all of Countermand's commands."""


async def rerun(
    path: Annotated[Path, Parameter(help="A bundle from 'countermand replay record'.")],
    /,
    *,
    fault: Annotated[
        list[str] | None,
        Parameter(help="Inject a fault: OPERATION[:KIND]. Default kind: http_503."),
    ] = None,
    own_tools: Annotated[
        bool, Parameter(name="--own-tools", help="Run your own tools against the systems that they are configured for.")
    ] = False,
    workflow: Annotated[
        list[str] | None, Parameter(help="Your own workflow, as package.module:Class; can be repeated.")
    ] = None,
    json_output: Json = False,
) -> int:
    """Run a bundle's saga again; returns the exit code."""
    tools = load_tools(Settings().tools)
    workflows = [_workflow(name) for name in workflow or []]
    faults = [_fault(spec) for spec in fault or []]
    ran = await run_in_world(path, tools, faults=faults, workflows=workflows, own_tools=own_tools)
    if json_output:
        print_json(ran.model_dump(mode="json"))
    else:
        for line in _report(ran):
            print_line(line)
    if fault:
        return _EXIT_CODES[ran.saga.state]
    return 1 if ran.differences else 0


def _report(ran: WorldRerun) -> Iterator[str]:
    yield f"{ran.saga.id}: {ran.saga.state}" + (f", {ran.saga.cause.message}" if ran.saga.cause else "")
    for line in ran.ledger:
        money = f" {Money(amount=line.amount, currency=line.currency)}" if line.amount and line.currency else ""
        yield f"  {line.operation} (step {line.step_no}){money}"
    yield from ran.differences or ("The steps are the same as recorded.",)


def _workflow(name: str) -> type:
    sys.path.append(str(Path.cwd()))  # as with ``python -m``
    try:
        named = pkgutil.resolve_name(name)
    except Exception as error:
        raise usage_error(f"--workflow names {name!r}, which can't be imported: {error}") from error
    if not isinstance(named, type):
        raise usage_error(f"--workflow: {name} is not a class: use package.module:Class")
    return named


def _fault(text: str) -> FaultRequest:
    operation, _, kind = text.partition(":")
    known = [operation.name for operation in list_operations()]
    if operation not in known:
        raise usage_error(f"--fault: unknown operation {operation!r}: use one of {', '.join(known)}")
    try:
        return FaultRequest(operation=operation, kind=kind or "http_503")
    except ValidationError as error:
        raise usage_error(f"--fault: {error.errors()[0]['msg'].removeprefix('Value error, ')}") from error
