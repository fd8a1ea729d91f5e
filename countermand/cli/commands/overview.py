"""The commands for the morning after: ``saga overview``, ``saga retry`` and ``saga revocations``."""

import sys
from itertools import batched
from typing import Annotated

from cyclopts import Parameter
from pydantic import ValidationError
from rich.console import Console
from rich.table import Table

from countermand.cli.commands.revoke import FilterOptions
from countermand.cli.options.graphs import serve_local_undos
from countermand.cli.options.parameters import GraphChoice
from countermand.cli.options.sagas import (
    NEEDS_WORKER,
    By,
    Limit,
    checked_account,
    reading_client,
    temporal_client,
    who_decides,
)
from countermand.cli.terminal.console import (
    COMMITTED,
    NEEDS_ATTENTION,
    USAGE,
    CommandError,
    Json,
    confirm,
    one_line,
    print_json,
    stderr,
    stdout,
    with_hint,
)
from countermand.saga.model.access import TenantScope
from countermand.saga.model.exception_formatting import as_one_line, counted
from countermand.saga.records.money import MoneyKind, by_currency
from countermand.saga.records.overview import Overview, read_overview
from countermand.saga.records.search import SagaFilters, SagaQuery
from countermand.saga.records.store import records_of
from countermand.saga.recovery.retries import AT_ONCE, FailingSaga, RetryResult, preview_retry, retry_undos
from countermand.saga.revocation.listing import list_revocations

INDEXING = "Still reading. The first search or overview after an upgrade has to index all earlier sagas."

_HEADINGS = {"call": "calls that failed", "undo": "undos that are failing"}


def scoped[FiltersT: SagaFilters](
    options: FilterOptions, model: type[FiltersT], **more: object
) -> tuple[TenantScope | None, FiltersT]:
    """The tenant that the options name, if any, and their other filters. Raises ``CommandError``."""
    given = options.given
    try:
        scope = TenantScope.model_validate({"tenant": given.pop("tenant")}) if "tenant" in given else None
        return scope, model.model_validate({**given, **more})
    except ValidationError as error:
        raise CommandError(as_one_line(error), USAGE) from error


async def overview(*, filters: FilterOptions = FilterOptions(), json_output: Json = False) -> int:  # noqa: B008 - frozen
    """Count the sagas by ending, add up their money, and show what has failed; in all tenants unless you name one.

    'countermand saga list' shows the sagas behind each figure, with --ending, --money or --failure.

    Example: countermand saga overview --since 2027-01-09T18:00
    """
    scope, chosen = scoped(filters, SagaFilters)
    async with reading_client() as (client, _):
        await with_hint(stderr(), INDEXING, records_of(client).index_facts(client))
        figures = await read_overview(client, scope, chosen)
    if json_output:
        print_json(figures.model_dump(mode="json", exclude={"hours"}))
    else:
        _show(figures, stdout())
    return COMMITTED


def _show(figures: Overview, console: Console) -> None:
    if not any(figures.endings.values()):
        console.print("No sagas found.")
        return

    endings = Table("ending", "sagas")
    for ending, sagas in figures.endings.items():
        if sagas:
            endings.add_row(ending, f"{sagas:,}")
    console.print(endings)
    _show_money(figures, console)
    _show_failures(figures, console)


def _show_money(figures: Overview, console: Console) -> None:
    if any(figures.money.values()):
        money = Table("money", "amount")
        for kind in MoneyKind:
            money.add_row(kind, ", ".join(by_currency(figures.money[kind])) or "none")
        console.print(money)
    if figures.unknown:
        unknown = f"{counted(figures.unknown, 'saga')} may have moved more money, in an amount that is not known"
        console.print(f"{unknown}: see --money unknown.", style="yellow", soft_wrap=True)
    if figures.uncounted:
        console.print(f"Not counted yet: the latest money and failures of {counted(figures.uncounted, 'saga')}.")


def _show_failures(figures: Overview, console: Console) -> None:
    for part, heading in _HEADINGS.items():
        causes = Table(heading, "cause", "sagas")
        causes.add_column("--failure", no_wrap=True)
        for failure in figures.failures:
            if failure.of == part:
                causes.add_row(failure.tool, one_line(failure.message), f"{failure.sagas:,}", failure.id)
        if causes.row_count:
            console.print(causes)
    if figures.other_failures:
        console.print(f"{counted(figures.other_failures, 'rarer cause')} not shown: pass --since, or --tool.")


async def retry(
    failure: Annotated[str, Parameter(help="The cause, as 'saga overview' lists it under --failure.")],
    /,
    *,
    filters: FilterOptions = FilterOptions(),  # noqa: B008 - frozen
    limit: Limit = 1_000,
    dry_run: Annotated[bool, Parameter(help="Only show the preview.")] = False,
    yes: Annotated[bool, Parameter(help="Confirm the preview without asking.")] = False,
    graph: GraphChoice = None,
    by: By = None,
    reason: Annotated[str, Parameter(help="Why.")] = "",
    json_output: Json = False,
) -> int:
    """Run all undos again that have failed for one cause. It shows a preview and asks first.

    Exits with 4 if one of them has still not succeeded.

    Example: countermand saga retry 5f0c1a2b3c4d --dry-run
    """
    scope, chosen = scoped(filters, SagaQuery, failure=failure)
    who = who_decides(by)
    if not (dry_run or yes or sys.stdin.isatty()):
        raise CommandError("nobody can confirm the preview here: pass --dry-run, or --yes", USAGE)

    results: list[RetryResult] = []
    async with temporal_client(serve_local_undos(graph)) as client:
        await with_hint(stderr(), INDEXING, records_of(client).index_facts(client))
        found = await preview_retry(client, scope, chosen, failure, limit=limit + 1)
        sagas = found[:limit]
        _show_failing(sagas, stderr() if json_output else stdout())
        if len(found) > limit:
            stderr().print(f"There are more than {limit:,}: run this again, or raise --limit.", style="yellow")
        if sagas and not dry_run and (yes or confirm(stderr(), f"Retry {counted(len(sagas), 'saga')}?")):
            for part in batched((saga.id for saga in sagas), AT_ONCE, strict=False):
                retrying = retry_undos(client, scope, failure, part, by=who, reason=reason)
                for result in await with_hint(stderr(), NEEDS_WORKER, retrying):
                    results.append(result)
                    line = one_line(f"{len(results):,} of {len(sagas):,}: {result.id}: {result.outcome}")
                    (stderr() if json_output else stdout()).print(line, soft_wrap=True)
    if json_output:
        print_json({"preview": sagas, "results": results})
    return NEEDS_ATTENTION if any(each.result == "not_undone" for each in results) else COMMITTED


def _show_failing(sagas: list[FailingSaga], console: Console) -> None:
    if not sagas:
        console.print("No undo is failing for this cause: 'countermand saga overview' lists the causes.")
        return
    undo = sagas[0].undos[0]
    console.print(one_line(f"The undo of {undo.tool} has failed: {undo.message}"), soft_wrap=True)
    table = Table("saga", "user", "steps", "still owed", "what it did")
    for saga in sagas:
        steps = ", ".join(str(undo.step_no) for undo in saga.undos)
        table.add_row(saga.id, saga.user or "", steps, ", ".join(by_currency(saga.owed)), one_line(saga.summary))
    console.print(table)


async def revocations(
    *,
    tenant: Annotated[str | None, Parameter(help="Only those of this tenant.")] = None,
    limit: Limit = 50,
    json_output: Json = False,
) -> int:
    """List the revocations that were confirmed, newest first. 'saga revoke --job ID' shows a report.

    Example: countermand saga revocations
    """
    scope = None if tenant is None else TenantScope(tenant=checked_account("--tenant", tenant))
    async with reading_client() as (client, _):
        jobs = await list_revocations(client, scope, limit)
    if json_output:
        print_json(jobs)
        return COMMITTED
    table = Table()
    table.add_column("job", no_wrap=True)
    for heading in ("confirmed (UTC)", "asked for by", "sagas", "selection", "progress"):
        table.add_column(heading)
    for job in jobs:
        confirmed = f"{job.confirmed:%Y-%m-%d %H:%M:%S}"
        table.add_row(job.id, confirmed, job.requester, f"{job.sagas:,}", one_line(job.selection), job.progress)
    stdout().print(table if jobs else "No revocations found.")
    return COMMITTED
