"""The overview: how some sagas have ended, where their money is, and what has failed.

SQL adds up the facts of the records. Temporal adds the sagas that have no record yet, such as an order that holds money
while it waits for an approval. Each figure has a filter in ``SagaQuery``, which lists the sagas that it has counted.
"""

from collections import Counter, defaultdict
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import NamedTuple

from sqlalchemy import Connection, Row, func, select
from temporalio.client import Client

from countermand.saga.audit.database import HOUR, AmountRow, FactsRow, FailureRow, RecordRow
from countermand.saga.history.temporal_queries import bounded_gather
from countermand.saga.model.access import Scope
from countermand.saga.model.types import FrozenModel
from countermand.saga.records import indexing, statements
from countermand.saga.records.facts import ENDINGS, FAILED_PARTS, CauseCount
from countermand.saga.records.listing import RunningSaga, read_running, running_sagas
from countermand.saga.records.money import Amounts, MoneyKind, SagaMoney
from countermand.saga.records.search import UNKNOWN, SagaFilters, SagaQuery
from countermand.saga.records.store import records_of
from countermand.saga.records.timestamps import EPOCH

_CHART_PERIOD = timedelta(days=30)
_CAUSES_SHOWN = 20

_HISTORIES_READ = 200
"""Of how many sagas without a record the money is read. Each takes a request to Temporal."""


class Overview(FrozenModel):
    """The figures of some sagas.

    Attributes:
        endings: Their number by ending.
        hours: For the last 30 days, also by the hour of their start.
        money: Their amounts, in minor units by currency.
        unknown: How many may have moved more money than that, in an amount that no result names.
        uncounted: How many are in ``endings`` only, or with the money and the failures that they had a moment ago.
        failures: The most frequent causes of failed calls, and of undos that have not succeeded since.
        other_failures: How many more causes there are.
    """

    endings: dict[str, int]
    hours: dict[datetime, dict[str, int]]
    money: dict[MoneyKind, Amounts]
    unknown: int
    uncounted: int
    failures: tuple[CauseCount, ...]
    other_failures: int


class _Recorded(NamedTuple):
    """The sums of the records."""

    endings: Sequence[Row[int, str, str, int]] = ()
    amounts: Sequence[Row[str, str, int, int]] = ()
    failures: Sequence[Row[str, str, int, int]] = ()


class _Totals:
    def __init__(self) -> None:
        self.endings = dict.fromkeys(ENDINGS, 0)
        self.hours = defaultdict[datetime, Counter[str]](Counter)
        self.money = {kind: Counter[str]() for kind in MoneyKind}
        self.unknown = 0
        self.uncounted = 0
        self._chart_start = datetime.now(UTC) - _CHART_PERIOD

    def add_ending(self, started: datetime, ending: str, sagas: int) -> None:
        self.endings[ending] += sagas
        hour = started.replace(minute=0, second=0, microsecond=0)
        if hour >= self._chart_start:
            self.hours[hour][ending] += sagas

    def add_money(self, money: SagaMoney) -> None:
        self.unknown += money.is_incomplete
        for kind, amounts in money.amounts.items():
            self.money[kind].update(amounts)


async def read_overview(client: Client, scope: Scope | None, filters: SagaFilters = SagaFilters()) -> Overview:  # noqa: B008 - frozen
    """Add up the sagas that ``search_sagas`` lists for these filters: those of a user, a tenant or all tenants."""
    database = records_of(client).database
    await indexing.index_newest_facts(client, database)
    totals = _Totals()
    await _add_running(totals, client, await running_sagas(client, scope), SagaQuery.model_validate(dict(filters)))

    recorded = await database.read(partial(_read_sums, scope, filters), default=_Recorded())
    for hour, state, ending, sagas in recorded.endings:
        totals.add_ending(EPOCH + timedelta(hours=hour), ending or state, sagas)
        totals.uncounted += 0 if ending else sagas
    for kind, currency, amount, sagas in recorded.amounts:
        if kind == UNKNOWN:
            totals.unknown += sagas
        else:
            totals.money[MoneyKind(kind)][currency] += int(amount)

    failures = await _most_frequent(client, recorded.failures)
    return Overview(
        endings=totals.endings,
        # A counter's unary plus drops the endings whose count has fallen to zero.
        hours={hour: dict(+sagas) for hour, sagas in totals.hours.items()},
        money={kind: dict(sorted(amounts.items())) for kind, amounts in totals.money.items()},
        unknown=totals.unknown,
        uncounted=totals.uncounted,
        failures=failures,
        other_failures=len(recorded.failures) - len(failures),
    )


def _read_sums(scope: Scope | None, filters: SagaFilters, connection: Connection) -> _Recorded:
    hour = (RecordRow.started // HOUR).label("hour")
    endings = select(hour, RecordRow.state, FactsRow.ending, func.count()).select_from(RecordRow)
    endings = endings.outerjoin(FactsRow, FactsRow.record == RecordRow.id)
    amounts = select(AmountRow.kind, AmountRow.currency, func.sum(AmountRow.amount), func.count()).select_from(
        RecordRow
    )
    amounts = amounts.join(AmountRow, AmountRow.record == RecordRow.id)
    failures = select(FailureRow.failure, FailureRow.part, func.max(RecordRow.id), func.count()).select_from(RecordRow)
    failures = failures.join(FailureRow, FailureRow.record == RecordRow.id)
    selected = partial(statements.selected, scope=scope, filters=filters)
    return _Recorded(
        connection.execute(selected(endings).group_by("hour", RecordRow.state, FactsRow.ending)).all(),
        connection.execute(selected(amounts).group_by(AmountRow.kind, AmountRow.currency)).all(),
        connection.execute(selected(failures).group_by(FailureRow.failure, FailureRow.part)).all(),
    )


async def _most_frequent(client: Client, counted: Sequence[Row[str, str, int, int]]) -> tuple[CauseCount, ...]:
    """Give the most frequent causes their words, which only the envelopes have. Those of calls come first."""
    ranked = sorted(counted, key=lambda row: (-row[3], -row[2], row.failure))
    shown = [row for part in FAILED_PARTS for row in [each for each in ranked if each.part == part][:_CAUSES_SHOWN]]
    facts = await indexing.read_facts(client, records_of(client).database, [newest for _, _, newest, _ in shown])
    causes: list[CauseCount] = []
    for failure_id, _, newest, sagas in shown:
        # The saga may have changed since it was counted.
        failures = facts[newest].failures if newest in facts else ()
        if failure := next((each for each in failures if each.id == failure_id), None):
            causes.append(failure.counted(sagas))
    return tuple(causes)


async def _add_running(totals: _Totals, client: Client, running: Sequence[RunningSaga], search: SagaQuery) -> None:
    """Correct the sums of the records by the sagas that have a running workflow."""
    unrecorded: list[RunningSaga] = []
    for saga in running:
        if not saga.may_match(search):
            continue
        if saga.recorded is None:
            unrecorded.append(saga)
        elif saga.recorded.state is not saga.state and saga.recorded.terms.issuperset(search.terms):
            # The records count this saga as it was when it was last sealed.
            totals.add_ending(saga.started, saga.recorded.ending, -1)
            totals.add_ending(saga.started, saga.state, +1)
            totals.uncounted += 1

    for item, _ in await bounded_gather(partial(read_running, client), unrecorded[:_HISTORIES_READ]):
        if item.facts and item.terms.issuperset(search.terms):
            totals.add_ending(item.started, item.state, +1)
            totals.add_money(item.facts.money)
    for saga in unrecorded[_HISTORIES_READ:]:
        totals.uncounted += 1
        # Only its history has the other terms.
        if not search.model_copy(update={"batch": None}).terms:
            totals.add_ending(saga.started, saga.state, +1)
