"""``countermand recover``: run the janitor's sweep now, or show its status."""

import asyncio
from typing import Annotated

from cyclopts import Parameter
from temporalio.client import Client

from countermand.cli.options.sagas import temporal_client
from countermand.cli.terminal.console import ERROR, NEEDS_ATTENTION, CommandError, print_json, stderr, stdout
from countermand.saga.model.types import JsonObject, SagaOptions
from countermand.saga.model.workflow_ids import RECOVER
from countermand.saga.recovery.backlog import Backlog, read_backlog
from countermand.saga.recovery.janitor_schedule import janitor_health
from countermand.saga.recovery.stuck import stuck_workflows
from countermand.saga.recovery.sweep import SweepInput, sweep
from countermand.saga.recovery.undo_saga import UndoSaga


async def recover(
    *,
    saga: Annotated[str | None, Parameter(help="Recover only this saga.")] = None,
    status: Annotated[
        bool, Parameter(help="Only show the janitor's last sweep, and stuck workflows with their cause and the fix.")
    ] = False,
    watch: Annotated[bool, Parameter(help="Sweep again every 10 seconds, until Ctrl-C.")] = False,
    json_output: Annotated[bool, Parameter(name="--json", help="Print one JSON object per sweep.")] = False,
) -> int:
    """Sweep once, or until Ctrl-C."""
    async with temporal_client() as client:
        if status:
            return await _show_status(client, as_json=json_output)
        while True:
            done = await sweep(client, SweepInput(saga_id=saga, options=SagaOptions()))
            reports = [
                await client.get_workflow_handle_for(UndoSaga.run, RECOVER + saga_id).result()
                for saga_id in done.recovered
            ]
            if json_output:
                swept: JsonObject = done.model_dump(mode="json")
                print_json({**swept, "sagas": [report.model_dump(mode="json") for report in reports]})
            else:
                stdout().print(f"{done.examined} sagas ended without an outcome, {len(reports)} of them recovered.")
                for report in reports:
                    stdout().print(f"  {report.id}: {report.state}")
                for problem in (*done.problems, *done.stuck):
                    stderr().print(f"  {problem}", style="red")
            if not watch:
                return ERROR if done.problems or done.stuck else 0
            await asyncio.sleep(10)


async def _show_status(client: Client, *, as_json: bool) -> int:
    janitor = await janitor_health(client)
    # Without a janitor, the namespace was never set up, and lacks the search attribute of this query.
    stuck = await stuck_workflows(client) if janitor.last_sweep else []
    backlog = await read_backlog(client) if janitor.last_sweep else Backlog()
    code = NEEDS_ATTENTION if stuck or backlog.needs_attention else ERROR if janitor.problem else 0
    if as_json:
        health: JsonObject = janitor.model_dump(mode="json")
        print_json(
            {
                **health,
                "backlog": backlog.model_dump(mode="json"),
                "stuck": [workflow.model_dump(mode="json") for workflow in stuck],
            }
        )
        return code
    for workflow in stuck:
        stderr().print(f"  stuck ({workflow.cause}): {workflow.line}", style="red")
    if janitor.problem or janitor.last_sweep is None:
        raise CommandError(janitor.problem, code)
    last = janitor.last_sweep.isoformat(timespec="seconds")
    stdout().print(f"The janitor last swept at {last}." + (f" Stuck workflows: {len(stuck)}." if stuck else ""))
    if backlog != Backlog():
        stdout().print(
            f"Sagas that need attention: {backlog.needs_attention}; still rolling back: {backlog.rolling_back}; "
            f"not in the audit log yet: {backlog.audit_appends}.",
            soft_wrap=True,
        )
    return code
