"""``countermand saga``: list sagas and show their steps."""

import re
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from datetime import datetime
from typing import Annotated

from cyclopts import App, Parameter
from rich.table import Table
from temporalio.client import Client

from countermand.agents.team.loading import load_tools
from countermand.agents.team.packs import Pack
from countermand.agents.turn.saga_usage import usage_in
from countermand.cli.console import (
    COMMITTED,
    USAGE,
    CommandError,
    Json,
    exit_code_of,
    print_json,
    print_progress,
    stderr,
    stdout,
)
from countermand.cli.escaping import one_line
from countermand.runtime.client import connect
from countermand.runtime.embedded import use_servers
from countermand.saga.history.steps import RecordedStep
from countermand.saga.model.types import ID_PATTERN, JsonObject, Outcome, ProbeAnswer, SagaState, in_major_units
from countermand.saga.recovery.janitor_schedule import janitor_health
from countermand.saga.recovery.sagas import list_sagas, read_saga
from countermand.servers.gateway.recorded import gateway_tools
from countermand.settings import Settings

saga = App(name="saga")
By = Annotated[str | None, Parameter(help="Who decided. Default: your account.")]
SagaId = Annotated[str, Parameter(help="The saga's id, which is also its workflow id.")]


@asynccontextmanager
async def temporal_client(settings: Settings | None = None) -> AsyncGenerator[Client]:
    """A client for the configured or embedded servers. All packs are loaded, since histories refer to their tools."""
    settings = settings or Settings()
    tools = Pack(load_tools(settings.tools), gateway_tools(settings.state_folder))
    async with use_servers(settings, notify=print_progress) as endpoints:
        yield await connect(endpoints, tools=tools)


def checked_id(option: str, value: str) -> str:
    """The value of an option that becomes part of ids. Raises ``CommandError`` if it can't."""
    if not re.fullmatch(ID_PATTERN, value):
        raise CommandError(f"{option} {value!r}: use 1 to 64 letters, digits, dots, underscores or dashes", USAGE)
    return value


@saga.command(name="list")
async def list_(
    *,
    state: Annotated[SagaState | None, Parameter(help="Only sagas in this state.")] = None,
    limit: Annotated[int, Parameter(help="Maximum number of sagas.")] = 50,
    json_output: Json = False,
) -> int:
    """List sagas, newest first.

    Example: countermand saga list --state needs_attention
    """
    async with temporal_client() as client:
        lines = await list_sagas(client, state=state, limit=limit)
        janitor = await janitor_health(client)
    if json_output:
        print_json([line.model_dump(mode="json") for line in lines])
        return COMMITTED
    table = Table("saga", "state", "running", "started", "seconds")
    for line in lines:
        seconds = f"{(line.closed - line.started).total_seconds():.2f}" if line.closed else ""
        running = "yes" if line.running else ""
        table.add_row(line.id, line.state, running, line.started.isoformat(timespec="seconds"), seconds)
    stdout().print(table)
    if janitor.problem:
        stderr().print(f"warning: {janitor.problem}", style="yellow")
    return COMMITTED


@saga.command
async def show(saga_id: SagaId, /, *, json_output: Json = False) -> int:
    """Show a saga's steps and their timing. The exit code corresponds to its state.

    Example: countermand saga show chat-1a2b3c4d/t2
    """
    async with temporal_client() as client:
        detail = await read_saga(client, saga_id)
        used = await usage_in(client, saga_id)
    if json_output:
        usage: JsonObject = {model: item.model_dump(mode="json") for model, item in used.items()}
        print_json({**detail.model_dump(mode="json"), "usage": usage})
    else:
        console = stdout()
        console.print(f"{detail.id}: {detail.state or 'unknown'}{', running' if detail.running else ''}")
        if detail.cause:
            console.print(f"cause: {detail.cause.kind}, {one_line(detail.cause.message)}")
        began = min((step.started for step in detail.steps if step.started), default=None)
        table = Table("step", "tool", "agent", "outcome", "undo", "order", "at", "seconds", "money")
        for step in detail.steps:
            table.add_row(*_row(step, began))
        console.print(table)
        for step in detail.steps:
            if step.call.locks:
                console.print(f"locks of step {step.no}: {one_line(', '.join(step.call.locks))}", markup=False)
        for wait in detail.lock_waits:
            console.print(one_line(str(wait)), style="yellow", markup=False)
        for pending in detail.pending:
            console.print(one_line(f"{pending.key}: {pending}"), style="yellow", markup=False, soft_wrap=True)
        for residual in detail.residuals:
            console.print(f"not undone: step {residual.step_no}, {one_line(residual.message)}", style="red")
        for model, item in used.items():
            console.print(f"{model}: {item}", markup=False)
    return exit_code_of(detail.state) if detail.state and not detail.running else COMMITTED


def _row(step: RecordedStep, began: datetime | None) -> list[str]:
    seconds = f"{(step.ended - step.started).total_seconds():.2f}" if step.ended and step.started else ""
    at = f"+{(step.started - began).total_seconds():.2f}" if step.started and began else ""
    had_no_effect = step.outcome is Outcome.UNKNOWN and step.probe is ProbeAnswer.NOT_LANDED
    outcome = "pending" if step.pending and not step.pending.undo else step.outcome
    return [
        str(step.no),
        step.tool,
        step.call.agent or "",
        Outcome.REFUSED if had_no_effect else outcome,
        step.compensation,
        str(step.undo_no or ""),
        at,
        seconds,
        _money(step),
    ]


def _money(step: RecordedStep) -> str:
    """The amount in a step's result, with its currency."""
    total = (step.result or {}).get("total")
    if not isinstance(total, dict):
        return ""
    amount, currency = total.get("amount"), total.get("currency")
    return in_major_units(amount, str(currency)) if isinstance(amount, int) else ""
