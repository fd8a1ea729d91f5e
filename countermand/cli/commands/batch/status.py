"""``countermand batch list``, ``status`` and ``pause``: the commands that need neither a worker nor the graph."""

from typing import Annotated

from cyclopts import Parameter
from rich.table import Table
from temporalio.client import Client

from countermand.agents.batch import client as batches
from countermand.agents.batch.failures import read_failures
from countermand.agents.batch.snapshot import BatchSnapshot, read_snapshot
from countermand.agents.batch.state import BatchStatus
from countermand.application.batch_list import find_batches
from countermand.cli.commands.batch.options import BatchId, Json
from countermand.cli.commands.batch.progress import (
    MAX_REASONS,
    exit_code_of_batch,
    failure_lines,
    next_steps,
    resume_command,
    rollbacks_in,
    status_line,
)
from countermand.cli.options.sagas import Limit, checked_account, reading_client
from countermand.cli.terminal.console import COMMITTED, one_line, print_json, print_result, stderr, stdout
from countermand.saga.model.types import ANONYMOUS, JsonObject

_SAMPLED_LINES = 5
"""How many running lines are examined to find out whether a batch lacks a worker."""


async def list_(
    *,
    tenant: Annotated[str, Parameter(help="Whose batches.")] = ANONYMOUS.tenant,
    limit: Limit = 50,
    json_output: Annotated[bool, Parameter(name="--json", help="Print JSON.")] = False,
) -> int:
    """Print a tenant's batches."""
    async with reading_client() as (client, _):
        found = await find_batches(client, checked_account("--tenant", tenant), limit)

    table = Table("batch", "file", "user", "application", "started (UTC)", "status")
    for batch in found.items:
        now = batch.status
        started = f"{batch.started:%Y-%m-%d %H:%M:%S}" if batch.started else ""
        table.add_row(now.id, one_line(now.title), batch.user, batch.application, started, one_line(status_line(now)))
    print_result(found.items, table if found.items else "No batches found.", as_json=json_output)
    if found.has_more:
        stderr().print(f"There are more than {limit:,}: raise --limit.", style="yellow")
    return COMMITTED


async def status(batch: BatchId, /, *, json_output: Json = False) -> int:
    """Print a batch's status, and return the exit code of its worst line."""
    async with reading_client() as (client, _):
        now = await _print_status(client, batch, as_json=json_output)
    return exit_code_of_batch(now)


async def pause(batch: BatchId, /, *, json_output: Json = False) -> int:
    """Pause a batch, and print its status."""
    async with reading_client() as (client, _):
        await batches.pause(client, batch)
        await _print_status(client, batch, as_json=json_output)
    return COMMITTED


async def _print_status(client: Client, batch_id: str, *, as_json: bool) -> BatchStatus:
    batch = await read_snapshot(client, batch_id)
    now = batch.status
    failures = await read_failures(client, batch_id)
    needs_worker = await _needs_worker(client, batch)
    if as_json:
        more: JsonObject = {"cancelling": len(batch.cancelling), "needs_worker": needs_worker}
        print_json({**now.model_dump(mode="json"), **more, "failures": failures[:MAX_REASONS]})
        return now

    settings = batch.state.settings
    lines = [status_line(now), *failure_lines(failures), *rollbacks_in(batch)]
    if needs_worker:
        lines.append(f"No worker serves {settings.graph.name}, so nothing continues.")
        if not now.paused:
            lines.append(f"To continue: {resume_command(batch_id, settings)}")
    stdout().print(*lines, *next_steps(now, settings), sep="\n", soft_wrap=True)
    return now


async def _needs_worker(client: Client, batch: BatchSnapshot) -> bool:
    """Whether a batch has work that no worker takes. A few of its workflows are enough to show that."""
    sample = [*batch.cancelling, *batch.working][:_SAMPLED_LINES]
    workflow_id = batches.handle_of(client, batch.state.id).id
    return not batch.state.is_idle and await batches.lacks_worker(client, [workflow_id, *sample])
