"""``countermand saga revoke``: undo one committed saga, or preview and undo many."""

import asyncio
import getpass
import json
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable
from dataclasses import asdict, dataclass
from datetime import datetime
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter
from pydantic import ValidationError
from rich.console import Console
from temporalio.client import Client

from countermand.cli.options.graphs import serve_local_undos
from countermand.cli.options.sagas import NEEDS_WORKER, By, check_output_folder, checked_id, temporal_client
from countermand.cli.terminal import interruption
from countermand.cli.terminal.console import (
    COMMITTED,
    NEEDS_ATTENTION,
    OPEN,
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
from countermand.saga.model.wording import as_one_line, counted
from countermand.saga.recovery.undo_saga import revoke as revoke_saga
from countermand.saga.revocation.client import (
    Progress,
    Revocation,
    confirm_revoke,
    follow,
    in_a_sentence,
    revocation_lines,
    start_preview,
    stop_revoke,
)
from countermand.saga.revocation.job import JobStatus, Phase
from countermand.saga.revocation.preview import FINE, Prospect, SagaPreview
from countermand.saga.revocation.selection import Selection
from countermand.saga.revocation.table import csv_lines

_SHOWN_UNDOS = 10
"""How many of the sagas without a problem a preview lists. It lists all others."""

_PROGRESS_EVERY = 5.0

_STYLES = {Prospect.CONFLICT: "yellow", Prospect.UNAVAILABLE: "red", Prospect.IRREVERSIBLE: "yellow"}


@Parameter(name="*", group="Filters")
@dataclass(frozen=True, kw_only=True)
class FilterOptions:
    """The options that choose sagas."""

    thread: Annotated[str | None, Parameter(help="The sagas of this thread or conversation.")] = None
    batch: Annotated[str | None, Parameter(help="The sagas of this batch.")] = None
    user: Annotated[str | None, Parameter(help="The sagas of this user.")] = None
    tool: Annotated[str | None, Parameter(help="The sagas that have called this tool.")] = None
    build: Annotated[str | None, Parameter(help="The sagas of this build id.")] = None
    since: Annotated[datetime | None, Parameter(help="Begun at or after this time; local, unless it has a zone.")] = (
        None
    )
    until: Annotated[datetime | None, Parameter(help="Begun before this time.")] = None
    tenant: Annotated[str | None, Parameter(help="Whose sagas. Default: the tenant 'default'.")] = None

    @property
    def given(self) -> dict[str, object]:
        """Those that were passed, with a zone in each time."""
        values = {name: value for name, value in asdict(self).items() if value is not None}
        return {name: value.astimezone() if isinstance(value, datetime) else value for name, value in values.items()}


async def revoke(
    saga_id: Annotated[str | None, Parameter(help="One saga, which is revoked without a preview.")] = None,
    /,
    *,
    filters: FilterOptions = FilterOptions(),
    last: Annotated[bool, Parameter(help="Only the newest of these sagas.", group="Filters")] = False,
    after: Annotated[str | None, Parameter(help="Begun after this saga, such as a turn.", group="Filters")] = None,
    job: Annotated[str | None, Parameter(help="Confirm, continue or show the job of an earlier preview.")] = None,
    stop: Annotated[bool, Parameter(help="With --job: start no more revocations.")] = False,
    dry_run: Annotated[bool, Parameter(help="Only show the preview.")] = False,
    yes: Annotated[bool, Parameter(help="Confirm the preview without asking.")] = False,
    csv: Annotated[Path | None, Parameter(help="Write every step of the preview or the report to this file.")] = None,
    by: By = None,
    reason: Annotated[str, Parameter(help="Why.")] = "revoked by an operator",
    json_output: Json = False,
) -> int:
    """Undo committed sagas. With filters, it shows a preview and asks first. Nothing is undone twice.

    A chosen saga is left whole if somebody has changed its objects since; the command then exits with 4. Ctrl-C stops
    the job, and --job continues it.

    Example: countermand saga revoke --batch relabel-7 --dry-run
    """
    who = checked_id("--by", by or getpass.getuser())
    chosen = _chosen_by(filters, last=last, after=after)
    if bool(job) == bool(chosen or saga_id) or (stop and not job):
        raise CommandError("name a saga, choose sagas with filters such as --batch, or pass only --job", USAGE)
    if saga_id and not (chosen or dry_run or csv):
        return await _revoke_one(saga_id, who, reason, as_json=json_output)
    if csv is not None:
        check_output_folder(csv, "--csv")
    if not (dry_run or yes or job or sys.stdin.isatty()):
        raise CommandError("nobody can confirm the preview here: pass --dry-run, or --yes", USAGE)
    selection = None if job else _selection(chosen, saga_id)
    serve_local_undos()
    async with temporal_client() as client:
        job_id = await start_preview(client, selection, actor=f"operator:{who}") if selection else job or ""
        if stop:
            await stop_revoke(client, job_id)
        found = await _with_progress(lambda progress: follow(client, job_id, progress, as_long_as={Phase.PREVIEWING}))
        if not json_output:
            await show_revocation(client, found, stdout())
        if not (dry_run or stop) and _is_confirmed(found, yes=yes):
            found = await run_job(client, job_id, actor=f"operator:{who}", reason=reason)
            if not json_output:
                await show_revocation(client, found, stdout())
        await _write(client, found, csv, as_json=json_output)
    if found.phase in {Phase.PREVIEWED, Phase.STOPPED} and found.to_undo:
        stderr().print(f"To undo them: countermand saga revoke --job {job_id}", soft_wrap=True)
    return _exit_code(found)


def _chosen_by(filters: FilterOptions, *, last: bool, after: str | None) -> dict[str, object]:
    chosen = filters.given
    if last:
        chosen["last"] = True
    # An empty text, as from a variable that is not set, must be refused. Dropping it would choose more sagas.
    if after is not None:
        chosen["after"] = after
    return chosen


def _is_confirmed(found: JobStatus, *, yes: bool) -> bool:
    """Whether to run a job, or to follow it if it runs. This may ask the user."""
    if found.phase is Phase.REVOKING:
        return True
    can_begin = found.to_undo > 0 and found.phase in {Phase.PREVIEWED, Phase.STOPPED}
    return can_begin and (yes or (sys.stdin.isatty() and ask_to_undo(found)))


def _exit_code(found: JobStatus) -> int:
    if found.phase is Phase.STOPPED:
        return OPEN
    totals = found.done if found.confirmation else found.preview
    return COMMITTED if totals.sagas.keys() <= FINE else NEEDS_ATTENTION


def _selection(given: dict[str, object], saga_id: str | None) -> Selection:
    if saga_id is not None:
        given = {**given, "id": saga_id}
    try:
        return Selection.model_validate(given)
    except ValidationError as error:
        raise CommandError(as_one_line(error), USAGE) from error


async def _revoke_one(saga_id: str, who: str, reason: str, *, as_json: bool) -> int:
    serve_local_undos()
    async with temporal_client() as client:
        revoking = revoke_saga(client, saga_id, by=who, actor=f"operator:{who}", reason=reason)
        report = await with_hint(stderr(), NEEDS_WORKER, revoking)
    if as_json:
        print_json(report.model_dump(mode="json"))
    else:
        stdout().print(f"{saga_id}: {report.state}")
        for residual in report.residuals:
            stdout().print(f"  not undone: step {residual.step_no}, {one_line(residual.message)}")
    return exit_code_of(report.state)


def ask_to_undo(preview: JobStatus) -> bool:
    """Ask on standard input whether to confirm a preview."""
    stderr().print(f"Undo {counted(preview.to_undo, 'saga')}? [y/N] ", end="")
    try:
        return interruption.read_input("").strip().casefold() in {"y", "yes"}
    except (EOFError, KeyboardInterrupt):
        return False


async def run_job(client: Client, job_id: str, *, actor: str, reason: str) -> Revocation:
    """Confirm a job, and show its progress. A cancellation stops the job."""
    try:
        return await _with_progress(
            lambda progress: confirm_revoke(client, job_id, actor=actor, reason=reason, progress=progress)
        )
    except asyncio.CancelledError:
        await stop_revoke(client, job_id)
        stderr().print(f"Stopped. To continue: countermand saga revoke --job {job_id}", soft_wrap=True)
        raise


async def _with_progress(work: Callable[[Progress], Awaitable[Revocation]]) -> Revocation:
    """Print a line every few seconds while a job works, or a hint if no worker has answered."""
    statuses: list[JobStatus] = []

    def note(status: JobStatus) -> None:
        statuses[:] = [status]

    working = asyncio.ensure_future(work(note))
    try:
        while not (await asyncio.wait([working], timeout=_PROGRESS_EVERY))[0]:
            stderr().print(_progress_of(statuses[0]) if statuses else NEEDS_WORKER, style="dim", soft_wrap=True)
        return working.result()
    finally:
        working.cancel()


def _progress_of(status: JobStatus) -> str:
    if status.confirmation is None:
        return f"Looked at {counted(status.preview.count, 'saga')} so far …"
    return f"{status.done.count:,} of {status.preview.count:,}: {in_a_sentence(status)}"


async def show_revocation(client: Client, status: JobStatus, console: Console) -> None:
    """Print a preview with its first undos and all of its problems, or a report with what it has left."""
    shown = 0
    async for line in revocation_lines(client, status):
        shown += line.is_fine
        if not line.is_fine or (status.confirmation is None and shown <= _SHOWN_UNDOS):
            _show_saga(line, console)
    if status.confirmation is None and shown > _SHOWN_UNDOS:
        console.print(f"… and {shown - _SHOWN_UNDOS:,} more without a problem; --csv lists all.", style="dim")
    console.print(in_a_sentence(status), style="bold", soft_wrap=True)
    if status.phase is Phase.UNCONFIRMED and status.to_undo:
        console.print("This preview was discarded, or has expired. Nothing was changed.")
    elif status.four_eyes and status.confirmation is None:
        console.print("Their policy has four_eyes, so another person has to confirm.", style="yellow")


def _show_saga(saga: SagaPreview, console: Console) -> None:
    if saga.state is not None:
        console.print(f"{saga.id}: {saga.state}. See: countermand saga show {saga.id}", soft_wrap=True)
        return
    is_left = saga.prospect in {Prospect.CONFLICT, Prospect.UNAVAILABLE}
    console.print(one_line(f"{saga.id}: {saga.summary}{' (left whole)' if is_left else ''}"), soft_wrap=True)
    for step in saga.deciding_steps:
        console.print(f"  {step.no}. {one_line(str(step))}", style=_STYLES.get(step.prospect), soft_wrap=True)
        for value in step.values:
            old, ours = (json.dumps(each, ensure_ascii=False) for each in (value.old, value.ours))
            text = str(value) if step.prospect is Prospect.CONFLICT else f"{value.name or 'value'}: {ours} → {old}"
            console.print(f"       {one_line(text)}", style="dim", soft_wrap=True)


async def _write(client: Client, found: Revocation, csv: Path | None, *, as_json: bool) -> None:
    def lines() -> AsyncGenerator[SagaPreview]:
        return revocation_lines(client, found)

    if csv is not None:
        with csv.open("w", encoding="utf-8", newline="") as file:
            async for text in csv_lines(lines()):
                file.write(text)
    if as_json:
        # One object in each line, so that memory does not grow with the selection.
        async for line in lines():
            print_json({"saga": {**line.model_dump(mode="json"), "outcome": line.outcome}})
        print_json({"revocation": found.model_dump(mode="json", exclude={"sagas"})})
