"""Lists and counts the sagas that have effects, for the web page and the command line.

Neither source has them all. Temporal knows the sagas that are still running, and the records know those that have
closed. A saga can be in both: one that committed yesterday has a record, and while it is being revoked it also has a
running workflow. Such a saga appears once, with the start from its record and the state from its workflow.
"""

from collections import Counter, defaultdict
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from temporalio.api.history.v1 import HistoryEvent
from temporalio.client import Client, WorkflowExecution

from countermand.saga.history.extract import decode, recorded_steps
from countermand.saga.history.runs import APPLICATION_SAGA
from countermand.saga.history.temporal_queries import SAGA_STATE, SAGA_USER, if_found, owner_query
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.access import Scope
from countermand.saga.model.ids import saga_id_of
from countermand.saga.model.reports import SagaState
from countermand.saga.model.toolset import tools_of
from countermand.saga.model.types import EffectKind, FrozenModel, JsonObject
from countermand.saga.records.search import SagaListItem, SagaQuery, contents_of, origin_labels
from countermand.saga.records.store import records_of

_MAX_RUNNING = 5_000
_CHART_PERIOD = timedelta(days=30)
_FAILED_TOOLS_SHOWN = 5


class SagaStatistics(FrozenModel):
    """The number of sagas by state; for the last 30 days, also by the hour of their start and the tool that failed."""

    states: dict[SagaState, int]
    hours: dict[datetime, dict[SagaState, int]]
    failed_tools: list[tuple[str, int]]


@dataclass(frozen=True)
class _RunningSaga:
    """A saga with its newest running workflow, and its recorded list item if an earlier workflow has closed it."""

    id: str
    run: WorkflowExecution
    recorded: SagaListItem | None

    @property
    def started(self) -> datetime:
        return self.recorded.started if self.recorded else self.run.start_time

    @property
    def state(self) -> SagaState:
        return SagaState(self.run.typed_search_attributes[SAGA_STATE])

    @property
    def user(self) -> str | None:
        return self.run.typed_search_attributes.get(SAGA_USER)

    def may_match(self, search: SagaQuery) -> bool:
        """Apply all filters but the search terms, for which the saga's history may have to be read."""
        if not search.covers(self.started, self.id):
            return False
        return search.state in {None, self.state} and search.user in {None, self.user}


async def search_sagas(client: Client, scope: Scope, search: SagaQuery) -> list[SagaListItem]:
    """Return a page of a user's or a tenant's sagas, the newest first."""
    running = await _running_sagas(client, scope)

    # Each source supplies up to a full page, since the newest sagas may all be in one of them.
    items = await _search_running(client, running, search)
    items += await records_of(client).search(client, scope, search, without=[saga.id for saga in running])

    items.sort(key=lambda item: (item.started, item.id), reverse=True)
    return items[: search.limit]


async def _search_running(client: Client, running: list[_RunningSaga], search: SagaQuery) -> list[SagaListItem]:
    """Return the list items of the newest running sagas that match, and read no more histories than a page needs."""
    items: list[SagaListItem] = []
    for saga in sorted(running, key=lambda saga: (saga.started, saga.id), reverse=True):
        if not saga.may_match(search):
            continue
        item = saga.recorded or await _list_item_from_history(client, saga)
        if item.terms.issuperset(search.terms):
            items.append(item.model_copy(update={"state": saga.state}))
        if len(items) == search.limit:
            break
    return items


async def read_overview(client: Client, scope: Scope) -> SagaStatistics:
    """Count the sagas that ``search_sagas`` lists."""
    running = await _running_sagas(client, scope)
    recorded_counts = await records_of(client).counts(scope)

    chart_start = datetime.now(UTC) - _CHART_PERIOD
    by_state = dict.fromkeys(SagaState, 0)
    by_hour = defaultdict[datetime, Counter[SagaState]](Counter)
    by_failed_tool = Counter[str]()

    def add(started: datetime, state: SagaState, sagas: int) -> None:
        by_state[state] += sagas
        hour = started.replace(minute=0, second=0, microsecond=0)
        if hour >= chart_start:
            by_hour[hour][state] += sagas

    for count in recorded_counts:
        add(count.hour, count.state, count.sagas)
        if count.failed_tool and count.hour >= chart_start:
            by_failed_tool[count.failed_tool] += count.sagas

    for saga in running:
        if saga.recorded:
            # The records have counted this saga already, in the state in which it last closed.
            add(saga.started, saga.recorded.state, -1)
        add(saga.started, saga.state, +1)

    # A counter's unary plus drops the states whose count has fallen to zero.
    hours = {hour: dict(+sagas) for hour, sagas in by_hour.items()}
    return SagaStatistics(states=by_state, hours=hours, failed_tools=by_failed_tool.most_common(_FAILED_TOOLS_SHOWN))


async def _running_sagas(client: Client, scope: Scope) -> list[_RunningSaga]:
    """Return each saga of a user or a tenant that has a running workflow."""
    # A committed saga's workflow still runs while it writes the record.
    query = "ExecutionStatus = 'Running' AND SagaState IN ('open', 'committed', 'compensating', 'needs_attention')"
    runs = [run async for run in client.list_workflows(f"{query} AND {owner_query(scope)}", limit=_MAX_RUNNING)]

    # A saga may have several workflows, and a reused id several records. In both dicts, the newest is written last.
    runs.sort(key=lambda run: run.start_time)
    newest_runs = {saga_id_of(run.id): run for run in runs}
    items = await records_of(client).list_items_of(client, scope, list(newest_runs))
    newest_items = {item.id: item for item in reversed(items)}

    return [_RunningSaga(saga_id, run, newest_items.get(saga_id)) for saga_id, run in newest_runs.items()]


async def _list_item_from_history(client: Client, saga: _RunningSaga) -> SagaListItem:
    """Build the list item of a saga that has no record yet. Like a record, it omits the steps that only read."""
    tools = tools_of(client)
    history = await if_found(client.get_workflow_handle(saga.id).fetch_history())
    steps = await recorded_steps(history.events, client.data_converter) if history else []

    effects: list[RecordedStep] = []
    for step in steps:
        tool = tools.find(step.tool)
        if tool is None or tool.effect is not EffectKind.READ:
            effects.append(step)

    labels: dict[str, str] = {}
    if history and steps:
        thread = await _thread_of(client, history.events[0])
        labels = origin_labels(steps[0].call, thread=thread, task_queue=saga.run.task_queue)

    return SagaListItem(
        **contents_of(saga.id, saga.state, effects, tools, labels=labels).model_dump(),
        id=saga.id,
        user=saga.user,
        state=saga.state,
        cause=None,
        started=saga.run.start_time,
    )


async def _thread_of(client: Client, first: HistoryEvent) -> str:
    """The thread of a wrapped graph's saga. Any other saga has none, or has its conversation in its steps."""
    started = first.workflow_execution_started_event_attributes
    if started.workflow_type.name != APPLICATION_SAGA:
        return ""
    start = await decode(client.data_converter, started.input, JsonObject)
    return str(start.get("thread", ""))
