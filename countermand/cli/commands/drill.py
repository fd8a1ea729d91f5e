"""``countermand drill``: prove that the tools' undos work, and show when each was last proven."""

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Annotated

from cyclopts import Parameter
from rich.table import Table

from countermand.agents.team.loading import load_tools
from countermand.cli.options.sagas import temporal_client
from countermand.cli.terminal.console import (
    COMMITTED,
    NEEDS_ATTENTION,
    USAGE,
    CommandError,
    Json,
    print_json,
    stdout,
)
from countermand.runtime.approver import options_of
from countermand.saga.drills.proofs import UndoProof, last_proofs, run_drills, schedule_drills
from countermand.saga.drills.workflows import DrillResult
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import JsonObject
from countermand.settings import Settings


async def drill(
    *names: Annotated[str, Parameter(help="The tools to drill; default: all that declare a canary.")],
    every: Annotated[
        timedelta | None, Parameter(help="Schedule the drills instead, such as 1d; replaces the previous schedule.")
    ] = None,
    status: Annotated[bool, Parameter(help="Only show when each undo was last proven.")] = False,
    json_output: Json = False,
) -> int:
    """Drill tools, schedule their drills, or show the proofs; returns the exit code."""
    if every is not None and (status or every < timedelta(minutes=1)):
        raise CommandError("--every takes a minute or more, such as 12h, and can't be used with --status", USAGE)
    settings = Settings()
    tools = load_tools(settings.tools)
    chosen = _chosen(tools, names)
    async with temporal_client() as client:
        drilled: Sequence[DrillResult] = ()
        if every is not None:
            await schedule_drills(client, chosen, options_of(settings), task_queue=settings.task_queue, every=every)
        elif not status:
            drilled = await run_drills(client, chosen, options_of(settings), task_queue=settings.task_queue)
        proofs = await last_proofs(client, [tools[name] for name in names] or tools.values(), drilled)
    problems = {result.tool: result for result in drilled if result.problem}
    if json_output:
        print_json([_as_json(proof, problems.get(proof.tool)) for proof in proofs])
    else:
        _show(proofs, problems)
        if every is not None:
            stdout().print(f"{len(chosen)} tools are drilled every {every}.")
    failed = problems if drilled else status and any(proof.outdated for proof in proofs)
    return NEEDS_ATTENTION if failed else COMMITTED


def _chosen(tools: Mapping[str, AnyTool], names: Sequence[str]) -> list[AnyTool]:
    drillable = {name: tool for name, tool in tools.items() if tool.undo is not None and tool.canary is not None}
    if not drillable:
        raise CommandError("no tool can be drilled: declare a harmless call with Monitoring(canary=...)", USAGE)
    for name in names:
        if name not in drillable:
            raise CommandError(f"{name!r} can't be drilled: choose one of {', '.join(sorted(drillable))}", USAGE)
    return [drillable[name] for name in names] or list(drillable.values())


def _as_json(proof: UndoProof, failed: DrillResult | None) -> JsonObject:
    shown: JsonObject = proof.model_dump(mode="json")
    return {**shown, "saga_id": failed.saga_id if failed else None, "problem": failed.problem if failed else ""}


def _show(proofs: Sequence[UndoProof], problems: Mapping[str, DrillResult]) -> None:
    table = Table("tool", "undo", "last proven", "problem")
    for proof in proofs:
        failed = problems.get(proof.tool)
        problem = f"{failed.problem} ({failed.saga_id})" if failed else ""
        table.add_row(proof.tool, proof.undo, _age(proof), problem)
    stdout().print(table)


def _age(proof: UndoProof) -> str:
    if proof.proven is None:
        return "never" if proof.drillable else "no canary"
    minutes = int((datetime.now(UTC) - proof.proven).total_seconds() // 60)
    days, hours = minutes // 1440, minutes // 60 % 24
    return f"{days} d {hours} h ago" if days else f"{hours} h {minutes % 60} min ago"
