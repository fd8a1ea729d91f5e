"""``countermand replay run``: run a bundle's saga again, optionally with faults."""

from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter
from pydantic import ValidationError

from countermand.agents.team.loading import load_tools
from countermand.cli.commands.replay_bundles import Workflows, workflow_named
from countermand.cli.terminal.console import (
    COMMITTED,
    ERROR,
    USAGE,
    CommandError,
    Json,
    exit_code_of,
    print_json,
    stdout,
)
from countermand.cli.terminal.escaping import one_line
from countermand.saga.model.money import Money
from countermand.settings import Settings
from countermand.testing.replay.bundle import load
from order_desk.rerun import WorldRerun, run_in_world
from order_desk.world.control import list_operations
from order_desk.world.faults import FaultRequest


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
    workflow: Workflows = None,
    json_output: Json = False,
) -> int:
    """Run a bundle's saga again; returns the exit code."""
    tools = load_tools(Settings().tools)
    workflows = [workflow_named(name) for name in workflow or []]
    faults = [_fault(spec) for spec in fault or []]
    ran = await run_in_world(load(path), tools, faults=faults, workflows=workflows, own_tools=own_tools)
    if json_output:
        print_json(ran.model_dump(mode="json"))
    else:
        stdout().print("\n".join(_report(ran)), soft_wrap=True)
    if fault:
        return exit_code_of(ran.saga.state)
    return ERROR if ran.differences else COMMITTED


def _report(ran: WorldRerun) -> Iterator[str]:
    yield f"{ran.saga.id}: {ran.saga.state}" + (f", {one_line(ran.saga.cause.message)}" if ran.saga.cause else "")
    for line in ran.ledger:
        money = f" {Money(amount=line.amount, currency=line.currency)}" if line.amount and line.currency else ""
        yield f"  {line.operation} (step {line.step_no}){money}"
    yield from ran.differences or ("The steps are the same as recorded.",)


def _fault(text: str) -> FaultRequest:
    operation, _, kind = text.partition(":")
    known = [operation.name for operation in list_operations()]
    if operation not in known:
        raise CommandError(f"--fault: unknown operation {operation!r}: use one of {', '.join(known)}", USAGE)
    try:
        return FaultRequest(operation=operation, kind=kind or "http_503")
    except ValidationError as error:
        raise CommandError(f"--fault: {error.errors()[0]['msg'].removeprefix('Value error, ')}", USAGE) from error
