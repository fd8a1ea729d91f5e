"""``countermand restore``: declare that a backup was restored, and hold what was under way in it."""

import asyncio
import getpass
from contextlib import closing
from datetime import UTC, datetime

from countermand.agents.team.loading import load_tools
from countermand.cli.options.sagas import By, checked_id
from countermand.cli.terminal.console import Json, print_json, stdout
from countermand.runtime.audit_log import open_audit_log
from countermand.runtime.client import connect
from countermand.runtime.embedded import use_servers
from countermand.runtime.embedded.servers import temporal_alone
from countermand.saga.audit.entries import RestoreEntry
from countermand.saga.audit.restores import RESTORES
from countermand.saga.model.types import Effect
from countermand.saga.model.wording import counted
from countermand.saga.recovery.restore import check_no_workers, hold_everything
from countermand.settings import Settings
from countermand.tools.builtin.toolset import BUILTIN


async def restore(*, by: By = None, json_output: Json = False) -> int:
    """Sign the gap, and hold the sagas; returns the exit code."""
    settings, actor = Settings(), f"operator:{checked_id('--by', by or getpass.getuser())}"
    tools = load_tools(settings.tools)
    async with temporal_alone(settings) if settings.embedded else use_servers(settings) as endpoints:
        client = await connect(endpoints, settings=settings, tools=tools)
        if not settings.embedded:
            await check_no_workers(client, endpoints.task_queue)
        # First: once anything else is appended to the log, no entry can explain the gap.
        await asyncio.to_thread(_declare, settings, actor)
        held = await hold_everything(client)
    changing = [tool for tool in tools.values() if tool.effect is not Effect.READ and tool.name not in BUILTIN]
    unlisted = sorted(tool.name for tool in changing if tool.list_effects is None)
    if json_output:
        print_json({**held.model_dump(mode="json"), "unlisted": [*unlisted]})
        return 0
    lines = [
        f"The restore is in the audit log. Held for a person: {counted(len(held.sagas), 'saga')}.",
        *(f"  held: {saga_id}" for saga_id in held.sagas),
        *(f"  stopped: {workflow_id}" for workflow_id in held.stopped),
        "Now start the workers. 'countermand reconcile' lists the effects that the backup lacks.",
        f"Check at the providers what it can't list: {', '.join([*unlisted, 'tools outside of COUNTERMAND_TOOLS'])}.",
        "Then settle each held saga with 'countermand saga resolve' (docs/guides/deploy.md).",
    ]
    stdout().print("\n".join(lines), soft_wrap=True)
    return 0


def _declare(settings: Settings, actor: str) -> None:
    with closing(open_audit_log(settings)) as log:
        log.append(RESTORES, [RestoreEntry(seq=1, time=datetime.now(UTC), actor=actor)])
