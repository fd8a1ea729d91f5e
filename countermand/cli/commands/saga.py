"""``countermand saga``: list and show sagas, and make an operator's decisions about them."""

import getpass
from datetime import datetime
from typing import Annotated, Literal

from cyclopts import App, Parameter
from pydantic import ValidationError
from rich.table import Table

from countermand.agents.turn.saga_usage import usage_in
from countermand.cli.commands.recovery import reconcile, recover
from countermand.cli.options.graphs import serve_local_undos
from countermand.cli.options.sagas import By, SagaId, checked_id, temporal_client
from countermand.cli.terminal.console import (
    COMMITTED,
    NEEDS_ATTENTION,
    USAGE,
    CommandError,
    Json,
    exit_code_of,
    one_line,
    print_json,
    stderr,
    stdout,
    with_hint,
)
from countermand.runtime.client import load_approver
from countermand.saga.execution.residuals import Choice, Decision
from countermand.saga.history.runs import all_steps
from countermand.saga.history.steps import RecordedStep
from countermand.saga.model.pending import Completion
from countermand.saga.model.reports import Compensation, SagaState
from countermand.saga.model.toolset import Toolset, tools_of
from countermand.saga.model.types import JSON_OBJECT, JsonObject, Outcome, ProbeAnswer
from countermand.saga.model.wording import as_one_line
from countermand.saga.records.lines import amount_of
from countermand.saga.recovery.completions import complete as complete_step
from countermand.saga.recovery.janitor import janitor_health
from countermand.saga.recovery.residuals import decide
from countermand.saga.recovery.revoke import revoke as revoke_saga
from countermand.saga.recovery.sagas import list_sagas, read_saga
from countermand.saga.recovery.undo_saga import tools_for
from countermand.settings import Settings

saga = App(name="saga")
saga.command(recover)
saga.command(reconcile)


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
    table = Table("saga", "state", "running", "started (UTC)", "seconds")
    for line in lines:
        seconds = f"{(line.closed - line.started).total_seconds():.2f}" if line.closed else ""
        running = "yes" if line.running else ""
        table.add_row(line.id, line.state, running, f"{line.started:%Y-%m-%d %H:%M:%S}", seconds)
    stdout().print(table if lines else "No sagas found.")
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
        used, tools = await usage_in(client, saga_id), tools_of(client)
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
            table.add_row(*_row(step, began, tools))
        console.print(table)
        for step in (step for step in detail.steps if step.call.locks):
            console.print(f"locks of step {step.no}: {one_line(', '.join(step.call.locks))}")
        for repeat in detail.repeated:
            console.print(f"step {repeat.no}: {repeat.tool} was done before, and was not repeated")
        for wait in detail.lock_waits:
            console.print(one_line(str(wait)), style="yellow")
        for pending in detail.pending:
            console.print(one_line(f"{pending.key}: {pending}"), style="yellow", soft_wrap=True)
        for residual in detail.residuals:
            console.print(f"not undone: step {residual.step_no}, {one_line(residual.message)}", style="red")
        for model, item in used.items():
            console.print(f"{model}: {item}")
    return exit_code_of(detail.state) if detail.state and not detail.running else COMMITTED


def _row(step: RecordedStep, began: datetime | None, tools: Toolset) -> list[str]:
    seconds = f"{(step.ended - step.started).total_seconds():.2f}" if step.ended and step.started else ""
    at = f"+{(step.started - began).total_seconds():.2f}" if step.started and began else ""
    not_found = step.outcome is Outcome.UNKNOWN and step.probe is ProbeAnswer.NOT_LANDED
    outcome = "pending" if step.pending and not step.pending.undo else step.outcome
    return [
        str(step.no),
        step.tool,
        step.call.agent or "",
        # A step that needed an undo could still land after its probe.
        Outcome.REFUSED if not_found and step.compensation is Compensation.NONE else outcome,
        f"{step.compensation}, verified" if step.verified else step.compensation,
        str(step.undo_no or ""),
        at,
        seconds,
        str(amount_of(step, tools) or ""),
    ]


_WAITING = (
    "Still waiting. This needs a process that has the saga's tools: your application, "
    "or 'countermand worker app:sagas'."
)


@saga.command
async def resolve(
    saga_id: SagaId,
    step: Annotated[int, Parameter(help="The number of the step that was not undone.")],
    /,
    *,
    retry: Annotated[bool, Parameter(help="Retry the undo.")] = False,
    done_by_hand: Annotated[bool, Parameter(help="Record that you undid it manually.")] = False,
    give_up: Annotated[bool, Parameter(help="Keep the effect; requires --reason.")] = False,
    accept: Annotated[
        bool, Parameter(help="Keep all effects, and count the saga as committed; requires --reason.")
    ] = False,
    by: By = None,
    reason: Annotated[str, Parameter(help="Why.")] = "",
    json_output: Json = False,
) -> int:
    """Decide about a step that could not be undone.

    Example: countermand saga resolve chat-1a2b3c4d/t2 7 --retry
    """
    flags = {Choice.RETRY: retry, Choice.DONE_BY_HAND: done_by_hand, Choice.GIVE_UP: give_up, Choice.ACCEPT: accept}
    chosen = [choice for choice, wanted in flags.items() if wanted]
    if len(chosen) != 1:
        raise CommandError("choose exactly one of --retry, --done-by-hand, --give-up and --accept", USAGE)
    decision = Decision(step_no=step, choice=chosen[0], by=by or getpass.getuser(), reason=reason)
    serve_local_undos()
    async with temporal_client() as client:
        tools = await tools_for(client, saga_id)
        for known in await all_steps(client, saga_id):
            # Fail here if a pack is missing: a worker without it would never respond.
            tools.named(known.tool)
        decided = await with_hint(stderr(), _WAITING, decide(client, saga_id, decision, load_approver(Settings())))
    if json_output:
        print_json(decided.model_dump(mode="json"))
    else:
        stdout().print(f"{saga_id} step {step}: {one_line(decided.detail)}")
    return COMMITTED if decided.settled else NEEDS_ATTENTION


@saga.command
async def complete(
    key: Annotated[str, Parameter(help="The key of the pending call or undo, as 'saga show' lists it.")],
    status: Annotated[Literal["done", "failed", "changed"], Parameter(help="'changed' only has it checked now.")],
    /,
    *,
    result: Annotated[str | None, Parameter(help="The result of a call that is done, as a JSON object.")] = None,
    reason: Annotated[str, Parameter(help="Why it failed.")] = "",
    by: By = None,
    json_output: Json = False,
) -> int:
    """Report how a pending call or undo has ended. Repeating the command has no further effect.

    Example: countermand saga complete order-7:5d41402a:2 done --result '{"receipt": 7}'
    """
    try:
        given = None if result is None else JSON_OBJECT.validate_json(result)
    except ValidationError as error:
        raise CommandError(f"--result {result!r:.80} is not a JSON object", USAGE) from error
    try:
        completion = Completion(key=key, status=status, result=given, reason=reason, by=by or getpass.getuser())
    except ValidationError as error:
        raise CommandError(as_one_line(error), USAGE) from error
    async with temporal_client() as client:
        receipt = await complete_step(client, completion, load_approver(Settings()))
    if json_output:
        print_json({"key": key, "receipt": receipt})
    else:
        stdout().print(f"{one_line(key)}: {receipt}")
    return COMMITTED


@saga.command
async def revoke(
    saga_id: SagaId,
    /,
    *,
    by: By = None,
    reason: Annotated[str, Parameter(help="Why.")] = "revoked by an operator",
    json_output: Json = False,
) -> int:
    """Undo a committed saga. Repeating the command has no further effect.

    Example: countermand saga revoke chat-1a2b3c4d/t2
    """
    who = checked_id("--by", by or getpass.getuser())
    serve_local_undos()
    async with temporal_client() as client:
        revoking = revoke_saga(client, saga_id, by=who, actor=f"operator:{who}", reason=reason)
        report = await with_hint(stderr(), _WAITING, revoking)
    if json_output:
        print_json(report.model_dump(mode="json"))
    else:
        stdout().print(f"{saga_id}: {report.state}")
        for residual in report.residuals:
            stdout().print(f"  not undone: step {residual.step_no}, {one_line(residual.message)}")
    return exit_code_of(report.state)
