"""``countermand reconcile``: compare the providers' records with the sagas."""

from typing import Annotated

from cyclopts import App, Parameter
from rich.table import Table

from countermand.agents.team.loading import load_tools
from countermand.cli.console import COMMITTED, NEEDS_ATTENTION, print_json, print_progress, stdout
from countermand.runtime.approver import options_of
from countermand.runtime.client import connect
from countermand.runtime.embedded import use_servers
from countermand.saga.model.types import JsonObject, in_major_units
from countermand.saga.model.wording import counted
from countermand.saga.recovery.reconcile import Reconciliation
from countermand.saga.recovery.reconcile import reconcile as compare
from countermand.saga.recovery.repair import Repairs, repair
from countermand.settings import Settings

reconcile = App(name="reconcile")


@reconcile.default
async def _reconcile(
    *,
    with_repair: Annotated[bool, Parameter(name="--repair", negative="", help="Start repairs.")] = False,
    json_output: Annotated[bool, Parameter(name="--json", negative="", help="Print JSON.")] = False,
) -> int:
    settings = Settings()
    tools = load_tools(settings.tools)
    async with use_servers(settings, notify=print_progress) as endpoints:
        client = await connect(endpoints, tools=tools)
        found = await compare(client)
        repairs = None
        if with_repair:
            repairs = await repair(client, found, task_queue=endpoints.task_queue, options=options_of(settings))
    if json_output:
        whole: JsonObject = found.model_dump(mode="json")
        print_json({**whole, "mended": repairs.model_dump(mode="json") if repairs else None})
    else:
        _show(found, repairs)
    return NEEDS_ATTENTION if found.findings else COMMITTED


def _show(found: Reconciliation, repairs: Repairs | None) -> None:
    console = stdout()
    console.print(
        f"Compared {found.effects} effects with {found.sagas} sagas: {counted(len(found.findings), 'difference')}."
    )
    if found.findings:
        table = Table("finding", "tool", "key", "id", "amount", "detail")
        for one in found.findings:
            amount = "" if one.amount is None else in_major_units(one.amount, one.currency or "")
            table.add_row(one.kind, one.tool, one.key, one.id or "", amount, one.detail)
        console.print(table)
    if repairs is None:
        if found.findings:
            console.print("Nothing was changed; run again with --repair to start the repairs.")
        return
    for saga_id in repairs.recovered:
        console.print(f"recovering {saga_id}")
    for saga_id in repairs.held:
        console.print(f"held for an operator: countermand saga show {saga_id}")
    for key in repairs.by_hand:
        console.print(f"repair manually at the provider: {key}")
