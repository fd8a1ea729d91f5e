"""The commands that find what sagas have left behind: ``recover`` and ``reconcile``."""

import asyncio
from typing import Annotated

from cyclopts import Parameter
from rich.table import Table
from temporalio.client import Client

from countermand.cli.options.graphs import choose_application
from countermand.cli.options.sagas import own_queues, temporal_client
from countermand.cli.terminal.console import (
    COMMITTED,
    ERROR,
    NEEDS_ATTENTION,
    CommandError,
    Json,
    print_json,
    stderr,
    stdout,
)
from countermand.runtime.client import options_of
from countermand.saga.model.ids import RECOVER
from countermand.saga.model.policy import in_major_units
from countermand.saga.model.types import JsonObject, SagaOptions
from countermand.saga.model.wording import counted
from countermand.saga.recovery.janitor import SweepInput, janitor_health, sweep
from countermand.saga.recovery.reconcile import Reconciliation, Repairs, repair
from countermand.saga.recovery.reconcile import reconcile as compare
from countermand.saga.recovery.stuck import Backlog, read_backlog, stuck_workflows
from countermand.saga.recovery.undo_saga import UndoSaga
from countermand.settings import Settings
from countermand.tools.langchain import catalog

# ``countermand saga recover``: run the janitor's sweep now, or show its status.


async def recover(
    *,
    saga: Annotated[str | None, Parameter(help="Recover only this saga.")] = None,
    status: Annotated[
        bool, Parameter(help="Only show the janitor's last sweep, and stuck workflows with their cause and the fix.")
    ] = False,
    watch: Annotated[bool, Parameter(help="Sweep again every 10 seconds, until Ctrl-C.")] = False,
    json_output: Annotated[bool, Parameter(name="--json", help="Print one JSON object per sweep.")] = False,
) -> int:
    """Undo what terminated or timed-out sagas left behind. The janitor does this automatically.

    Example: countermand saga recover --saga chat-1a2b3c4d/t2
    """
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


# ``countermand saga reconcile``: compare the providers' records with the sagas.


async def reconcile(
    *,
    with_repair: Annotated[bool, Parameter(name="--repair", help="Start repairs.")] = False,
    json_output: Json = False,
) -> int:
    """Compare the providers' records with the sagas. Changes nothing without --repair.

    Finds effects without a saga, missing effects, different amounts, and undos that were reported but did not
    happen. Exits with 4 if there are any. --repair starts recoveries, and holds everything else for an operator to
    decide with 'countermand saga resolve'.

    Example: countermand saga reconcile --json
    """
    settings = Settings()
    async with temporal_client() as client:
        # The workers of a graph have its undos only on its own queue.
        queue = (choose_application(settings.graph)[0] if settings.graph else settings).task_queue
        reconciliation = await compare(client, own_queues(settings), catalog.tools().values() if settings.graph else ())
        repairs = None
        if with_repair:
            repairs = await repair(client, reconciliation, task_queue=queue, options=options_of(settings))
    if json_output:
        whole: JsonObject = reconciliation.model_dump(mode="json")
        print_json({**whole, "repairs": repairs.model_dump(mode="json") if repairs else None})
    else:
        _show(reconciliation, repairs)
    return NEEDS_ATTENTION if reconciliation.findings else COMMITTED


def _show(reconciliation: Reconciliation, repairs: Repairs | None) -> None:
    console = stdout()
    differences = counted(len(reconciliation.findings), "difference")
    console.print(f"Compared {reconciliation.effects} effects with {reconciliation.sagas} sagas: {differences}.")
    _show_omissions(reconciliation)
    if reconciliation.findings:
        table = Table("finding", "tool", "key", "id", "amount", "detail")
        for finding in reconciliation.findings:
            amount = "" if finding.amount is None else in_major_units(finding.amount, finding.currency or "")
            table.add_row(finding.kind, finding.tool, finding.key, finding.id or "", amount, finding.detail)
        console.print(table)
    if repairs is None:
        if reconciliation.findings:
            console.print("Nothing was changed; run again with --repair to start the repairs.")
        return
    for saga_id in repairs.recovered:
        console.print(f"recovering {saga_id}")
    for saga_id in repairs.held:
        console.print(f"held for an operator: countermand saga show {saga_id}")
    for key in repairs.by_hand:
        console.print(f"repair manually at the provider: {key}")


def _show_omissions(reconciliation: Reconciliation) -> None:
    console = stdout()
    if reconciliation.unlisted:
        console.print(f"Not compared: {', '.join(reconciliation.unlisted)}. Declare Monitoring(list_effects=...).")
    if reconciliation.foreign:
        console.print(
            f"Not compared: the sagas of other applications, on {', '.join(reconciliation.foreign)}. "
            "Run it for each, with its COUNTERMAND_GRAPH or COUNTERMAND_TOOLS."
        )
    if reconciliation.expired:
        console.print(
            f"Not compared: {counted(reconciliation.expired, 'effect')} whose saga's record has expired or was erased."
        )
