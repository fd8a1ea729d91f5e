"""``countermand saga revoke``: undo one committed saga, or preview and undo many.

The command has three forms:

- ``revoke SAGA``, or ``revoke --batch relabel-7`` and other filters, starts a ``RevocationJob``, which previews the
  undos of the chosen sagas. The command shows the preview, and the job runs the undos once that is confirmed.
- ``revoke SAGA --despite-conflicts`` undoes at once what such a job would leave whole.
- ``revoke --job ID`` returns to an earlier job, to confirm, continue, stop or show it.
"""

import asyncio
import json
import re
import sys
from collections.abc import Awaitable, Callable
from dataclasses import asdict, dataclass
from datetime import datetime
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter
from pydantic import JsonValue, ValidationError
from rich.console import Console
from temporalio.client import Client

from countermand.cli.options.graphs import graph_option, serve_local_undos
from countermand.cli.options.parameters import GraphChoice
from countermand.cli.options.sagas import (
    NEEDS_WORKER,
    By,
    check_output_folder,
    temporal_client,
    who_decides,
)
from countermand.cli.terminal.console import (
    COMMITTED,
    NEEDS_ATTENTION,
    OPEN,
    USAGE,
    CommandError,
    Json,
    confirm,
    exit_code_of,
    one_line,
    print_json,
    stderr,
    stdout,
    with_hint,
)
from countermand.saga.model.access import TenantScope
from countermand.saga.model.exception_formatting import as_one_line, counted
from countermand.saga.model.reports import SagaReport
from countermand.saga.recovery.revoking import unless_stuck
from countermand.saga.revocation.client import (
    ProgressCallback,
    confirm_revoke,
    follow,
    start_preview,
    stop_revoke,
)
from countermand.saga.revocation.client import revoke as revoke_saga
from countermand.saga.revocation.csv_export import csv_lines
from countermand.saga.revocation.job import JobPhase, RevocationJobStatus
from countermand.saga.revocation.preview import FINE, ExpectedOutcome
from countermand.saga.revocation.report import (
    RevocationLine,
    RevocationProgress,
    RevocationReport,
    in_a_sentence,
    revocation_lines,
    with_current_totals,
)
from countermand.saga.revocation.selection import Selection

_SHOWN_UNDOS = 10
"""How many of the sagas without a problem a preview lists. It lists all others."""

_PROGRESS_EVERY = 5.0
"""Seconds between two lines of progress."""

_NEEDS_TOOLS = "this needs a process with the sagas' tools, which --graph app:agent starts on the embedded servers"

_JSON_TEXT = re.compile(r'[\[{][\s\[{]*"')
"""The beginning of a JSON object, or of an array of objects or texts."""

_STRING_OR_SEPARATOR = re.compile(r'(?P<string>"(?:\\.|[^"\\])*"?)|\s*(?P<separator>[,:])\s*')

_STYLES = {
    ExpectedOutcome.CONFLICT: "yellow",
    ExpectedOutcome.UNAVAILABLE: "red",
    ExpectedOutcome.IRREVERSIBLE: "yellow",
}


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
    tenant: Annotated[str | None, Parameter(help="The sagas of this tenant. A revocation's default is 'default'.")] = (
        None
    )

    @property
    def given(self) -> dict[str, object]:
        """The options that were passed, by name. A time without a zone is taken to be local."""
        given: dict[str, object] = {}
        for name, value in asdict(self).items():
            if isinstance(value, datetime):
                given[name] = value.astimezone()
            elif value is not None:
                given[name] = value
        return given


async def revoke(
    saga_id: Annotated[str | None, Parameter(help="One saga, by its id or that of its order.")] = None,
    /,
    *,
    filters: FilterOptions = FilterOptions(),
    last: Annotated[bool, Parameter(help="Only the newest of these sagas.", group="Filters")] = False,
    after: Annotated[str | None, Parameter(help="Begun after this saga, such as a turn.", group="Filters")] = None,
    job: Annotated[str | None, Parameter(help="Confirm, continue or show the job of an earlier preview.")] = None,
    stop: Annotated[bool, Parameter(help="With --job: start no more revocations.")] = False,
    dry_run: Annotated[bool, Parameter(help="Only show the preview.")] = False,
    yes: Annotated[bool, Parameter(help="Confirm the preview without asking.")] = False,
    despite_conflicts: Annotated[
        bool, Parameter(help="With only an id: skip the preview, and undo the steps up to the first conflict.")
    ] = False,
    csv: Annotated[Path | None, Parameter(help="Write every step of the preview or the report to this file.")] = None,
    graph: GraphChoice = None,
    by: By = None,
    reason: Annotated[str, Parameter(help="Why.")] = "revoked by an operator",
    json_output: Json = False,
) -> int:
    """Undo committed sagas. It shows a preview and asks first. Nothing is undone twice.

    A chosen saga is left whole if somebody has changed its objects since; the command then exits with 4. Ctrl-C stops
    the job, and --job continues it.

    Example: countermand saga revoke --batch relabel-7 --graph app:agent --dry-run
    """
    who = who_decides(by)
    actor = f"operator:{who}"
    chosen = _chosen_by(filters, last=last, after=after)
    _check_form(chooses_sagas=bool(chosen or saga_id), job=job, stop=stop)
    is_one_saga = bool(saga_id) and chosen.keys() <= {"tenant"}
    _check_options(csv, despite_conflicts=despite_conflicts, revokes_one=is_one_saga and not dry_run)
    if saga_id and despite_conflicts:
        scope = _selection(chosen, saga_id).scope
        async with temporal_client(serve_local_undos(graph)) as client:
            revoking = revoke_saga(
                client, saga_id, by=who, actor=actor, reason=reason, scope=scope, despite_conflicts=True
            )
            report = await with_hint(stderr(), NEEDS_WORKER, revoking)
        _show_revoked(saga_id, report, as_json=json_output)
        return exit_code_of(report.state)

    # ``--job`` may only show a job, so it needs no terminal. Without one, ``_is_confirmed`` then confirms nothing.
    needs_prompt = not (dry_run or yes or job)
    if needs_prompt and not sys.stdin.isatty():
        raise CommandError("nobody can confirm the preview here: pass --dry-run, or --yes", USAGE)
    selection = None if job else _selection(chosen, saga_id)

    async with temporal_client(serve_local_undos(graph)) as client:
        job_id = job or ""
        if selection:
            job_id = await start_preview(client, selection, actor=actor, scope=TenantScope(tenant=selection.tenant))
        if stop:
            await stop_revoke(client, job_id)

        previewing = _with_progress(
            client, lambda progress: follow(client, job_id, progress, as_long_as={JobPhase.PREVIEWING})
        )
        found = await unless_stuck(client, job_id, previewing, _NEEDS_TOOLS)
        if not json_output:
            await show_revocation(client, found, stdout())

        _check_count(found, graph, is_one_saga=is_one_saga and yes)

        may_undo = not dry_run and not stop
        if may_undo and _is_confirmed(found, yes=yes):
            found = await run_job(client, job_id, actor=actor, reason=reason, graph=graph)
            if not json_output:
                await show_revocation(client, found, stdout())
        await _export(client, found, csv, as_json=json_output)

    if _awaits_confirmation(found):
        stderr().print(f"To undo them: {_job_command(job_id, graph)}", soft_wrap=True)
    return _exit_code(found)


def _job_command(job_id: str, graph: str | None) -> str:
    """The command that confirms or continues a job."""
    return f"countermand saga revoke --job {job_id} {graph_option(graph)}".rstrip()


def _check_form(*, chooses_sagas: bool, job: str | None, stop: bool) -> None:
    """Require either a job or a choice of sagas, but not both. Only a job can be stopped."""
    is_about_job = bool(job) and not chooses_sagas
    is_about_sagas = chooses_sagas and not job and not stop
    if not is_about_job and not is_about_sagas:
        raise CommandError("name a saga, choose sagas with filters such as --batch, or pass only --job", USAGE)


def _check_options(csv: Path | None, *, despite_conflicts: bool, revokes_one: bool) -> None:
    if despite_conflicts and (csv or not revokes_one):
        raise CommandError("--despite-conflicts is for one saga: pass its id, and no filter, --dry-run or --csv", USAGE)
    if csv is not None:
        check_output_folder(csv, "--csv")


def _check_count(found: RevocationJobStatus, graph: str | None, *, is_one_saga: bool) -> None:
    """An id of a provider, such as a customer's, may be in many sagas. Whoever names one saga must not revoke those."""
    if is_one_saga and found.preview.count > 1:
        advice = f"name one by its own id, or undo all with '{_job_command(found.id, graph)}'"
        raise CommandError(f"{found.preview.count:,} sagas have this id, so nothing was undone: {advice}", USAGE)


def _chosen_by(filters: FilterOptions, *, last: bool, after: str | None) -> dict[str, object]:
    """Return the fields of a ``Selection`` that the options give."""
    chosen = filters.given
    if last:
        chosen["last"] = True
    # Pass on an empty text, as from an unset variable, so that it is refused. Dropping it would choose more sagas.
    if after is not None:
        chosen["after"] = after
    return chosen


def _is_confirmed(found: RevocationJobStatus, *, yes: bool) -> bool:
    """Whether to run a job, or to follow it if it runs. This may ask the user."""
    if found.phase is JobPhase.REVOKING:
        return True
    if not _awaits_confirmation(found):
        return False
    if yes:
        return True
    return sys.stdin.isatty() and confirm(stderr(), f"Undo {counted(found.to_undo, 'saga')}?")


def _awaits_confirmation(job: RevocationJobStatus) -> bool:
    """Whether a job has sagas left to undo, and would begin or continue if it were confirmed."""
    return job.to_undo > 0 and job.phase in {JobPhase.PREVIEWED, JobPhase.STOPPED}


def _exit_code(found: RevocationJobStatus) -> int:
    """Return success only if no saga has a problem: in the results, or in the preview of a job that has not run."""
    if found.phase is JobPhase.STOPPED:
        return OPEN
    totals = found.done if found.confirmation else found.preview
    # ``sagas`` counts the sagas by their outcome.
    return COMMITTED if totals.sagas.keys() <= FINE else NEEDS_ATTENTION


def _selection(given: dict[str, object], saga_id: str | None) -> Selection:
    if saga_id is not None:
        given = {**given, "id": saga_id}
    try:
        return Selection.model_validate(given)
    except ValidationError as error:
        raise CommandError(as_one_line(error), USAGE) from error


def _show_revoked(saga_id: str, report: SagaReport, *, as_json: bool) -> None:
    if as_json:
        print_json(report)
    else:
        stdout().print(f"{saga_id}: {report.state}")
        for residual in report.residuals:
            stdout().print(f"  not undone: step {residual.step_no}, {one_line(residual.for_operator().message)}")


async def run_job(
    client: Client, job_id: str, *, actor: str, reason: str, graph: str | None = None
) -> RevocationReport:
    """Confirm a job, and show its progress. A cancellation stops the job."""
    try:
        return await _with_progress(
            client, lambda progress: confirm_revoke(client, job_id, actor=actor, reason=reason, progress=progress)
        )
    except asyncio.CancelledError:
        await stop_revoke(client, job_id)
        stderr().print(f"Stopped. To continue: {_job_command(job_id, graph)}", soft_wrap=True)
        raise


async def _with_progress(
    client: Client, work: Callable[[ProgressCallback], Awaitable[RevocationReport]]
) -> RevocationReport:
    """Print a line every few seconds while a job works, or a hint if no worker responds."""
    latest: RevocationJobStatus | None = None

    def record_status(status: RevocationJobStatus) -> None:
        nonlocal latest
        latest = status

    working = asyncio.ensure_future(work(record_status))
    try:
        while True:
            await asyncio.wait([working], timeout=_PROGRESS_EVERY)
            if working.done():
                return working.result()
            progress = _progress_of(await with_current_totals(client, latest)) if latest else NEEDS_WORKER
            stderr().print(progress, style="dim", soft_wrap=True)
    finally:
        working.cancel()


def _progress_of(status: RevocationProgress) -> str:
    if status.confirmation is None:
        return f"Looked at {counted(status.preview.count, 'saga')} so far …"
    so_far = f"{status.done.count:,} of {status.preview.count:,}: {in_a_sentence(status)}"
    return " ".join([so_far if status.done.count else "Undoing the first saga …", *_waits_of(status)])


def _waits_of(status: RevocationProgress) -> list[str]:
    """Say which providers don't answer, and which undos are failing."""
    silent = [f"Waiting for the provider of {tool}: {counted(n, 'saga')}." for tool, n in status.unreachable.items()]
    failing = [
        one_line(f"The undo of {cause.tool} fails for {counted(cause.sagas, 'saga')}: {cause.message}")
        for cause in status.failures
    ]
    return [*silent, *failing]


async def show_revocation(client: Client, status: RevocationProgress, console: Console) -> None:
    """Print a preview with its first undos and all of its problems, or a report with what it has left."""
    is_preview = status.confirmation is None
    fine_sagas = 0
    async for saga in revocation_lines(client, status):
        # A saga is fine if it can be undone, or has been. The others need an operator.
        if not saga.is_fine:
            _show_saga(saga, console)
            continue
        fine_sagas += 1
        if is_preview and fine_sagas <= _SHOWN_UNDOS:
            _show_saga(saga, console)
    if is_preview and fine_sagas > _SHOWN_UNDOS:
        console.print(f"… and {fine_sagas - _SHOWN_UNDOS:,} more without a problem; --csv lists all.", style="dim")

    for wait in _waits_of(status):
        console.print(wait, style="red", soft_wrap=True)
    console.print(in_a_sentence(status), style="bold", soft_wrap=True)
    if status.phase is JobPhase.UNCONFIRMED and status.to_undo:
        console.print("This preview was discarded, or has expired. Nothing was changed.")
    elif status.four_eyes and is_preview:
        console.print("Their policy has four_eyes, so another person has to confirm.", style="yellow")


def _show_saga(saga: RevocationLine, console: Console) -> None:
    """Print a saga's new state if it was revoked. Otherwise print what its undos would do, or what prevents them."""
    if saga.state is not None:
        console.print(f"{saga.id}: {saga.state}. See: countermand saga show {saga.id}", soft_wrap=True)
        return

    title = f"{saga.id}: {saga.summary}"
    if saga.prospect in {ExpectedOutcome.CONFLICT, ExpectedOutcome.UNAVAILABLE}:
        # If one step can't be undone for these reasons, the job undoes none of the saga's steps.
        title += " (left whole)"
    console.print(one_line(title), soft_wrap=True)

    for step in saga.deciding_steps:
        console.print(f"  {step.no}. {one_line(str(step))}", style=_STYLES.get(step.prospect), soft_wrap=True)
        for value in step.values:
            if step.prospect is ExpectedOutcome.CONFLICT:
                text = str(value)
            else:
                # The undo would replace the value that the saga wrote by the value from before.
                text = f"{value.name or 'value'}: {_as_text(value.ours)} → {_as_text(value.old)}"
            console.print(f"       {one_line(text)}", style="dim", soft_wrap=True)


def _as_text(value: JsonValue) -> str:
    """Write a value as JSON. A text that is JSON already, as from a column of that type, only gets uniform spaces."""
    if not (isinstance(value, str) and _JSON_TEXT.match(value)):
        return json.dumps(value, ensure_ascii=False)
    # A long value has been cut, so it can't be parsed.
    return _STRING_OR_SEPARATOR.sub(lambda found: found["string"] or f"{found['separator']} ", value)


async def _export(client: Client, found: RevocationReport, csv: Path | None, *, as_json: bool) -> None:
    """Write all sagas of a job to the CSV file and as JSON, as far as the options ask for that."""
    if csv is not None:
        with csv.open("w", encoding="utf-8", newline="") as file:
            async for text in csv_lines(revocation_lines(client, found)):
                file.write(text)
    if as_json:
        # One object in each line, so that memory does not grow with the selection.
        async for line in revocation_lines(client, found):
            print_json({"saga": {**line.model_dump(mode="json"), "outcome": line.outcome}})
        print_json({"revocation": found.model_dump(mode="json", exclude={"sagas"})})
