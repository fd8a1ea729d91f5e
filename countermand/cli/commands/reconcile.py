"""``countermand reconcile``: compare the providers' records with the sagas."""

from typing import Annotated

from cyclopts import Parameter
from rich.table import Table

from countermand.cli.options.graphs import choose_application
from countermand.cli.options.sagas import own_queues, temporal_client
from countermand.cli.terminal.console import COMMITTED, NEEDS_ATTENTION, Json, print_json, stdout
from countermand.runtime.approver import options_of
from countermand.saga.model.money import in_major_units
from countermand.saga.model.types import JsonObject
from countermand.saga.model.wording import counted
from countermand.saga.recovery.reconcile import Reconciliation
from countermand.saga.recovery.reconcile import reconcile as compare
from countermand.saga.recovery.repair import Repairs, repair
from countermand.settings import Settings
from countermand.tools.langchain import catalog


async def reconcile(
    *,
    with_repair: Annotated[bool, Parameter(name="--repair", help="Start repairs.")] = False,
    json_output: Json = False,
) -> int:
    """Compare, and repair if asked to; returns the exit code."""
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
