"""``countermand saga overview``: the figures of the page's overview."""

from pydantic import ValidationError
from rich.console import Console
from rich.table import Table

from countermand.cli.commands.revoke import FilterOptions
from countermand.cli.options.sagas import reading_client
from countermand.cli.terminal.console import (
    COMMITTED,
    USAGE,
    CommandError,
    Json,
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
from countermand.saga.records.search import SagaFilters
from countermand.saga.records.store import records_of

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
