"""Lists and counts sagas with effects: unfinished ones from Temporal, and all others from their records."""

from collections import Counter
from datetime import UTC, datetime, timedelta

from temporalio.client import Client, WorkflowExecution

from countermand.saga.history.requests import SAGA_STATE, SAGA_USER, if_found, owner_query
from countermand.saga.history.steps import recorded_steps
from countermand.saga.model.ids import saga_id_of
from countermand.saga.model.reports import SagaState
from countermand.saga.model.toolset import tools_of
from countermand.saga.model.types import Effect, Frozen, Principal
from countermand.saga.records.lines import SagaLine, Search, contents_of
from countermand.saga.records.store import records_of

_MAX_UNDER_WAY = 5_000
_CHARTED = timedelta(days=30)


class Overview(Frozen):
    """The number of sagas by state; for the last 30 days, also by the hour of their start and the tool that failed."""

    states: dict[SagaState, int]
    hours: dict[datetime, dict[SagaState, int]]
    failed_tools: list[tuple[str, int]]


async def search_sagas(client: Client, scope: Principal, search: Search) -> list[SagaLine]:
    """A page of a user's sagas; without a user in ``scope``, of the tenant's."""
    runs, recorded = await _under_way(client, scope)
    starts = [(recorded[saga].started if saga in recorded else run.start_time, saga) for saga, run in runs.items()]
    lines: list[SagaLine] = []
    for started, saga in sorted(starts, reverse=True):
        run, user = runs[saga], runs[saga].typed_search_attributes.get(SAGA_USER)
        if search.covers(started, saga) and search.state in {None, _state(run)} and search.user in {None, user}:
            line = recorded.get(saga) or await _from_history(client, run)
            if line.terms.issuperset(search.terms):
                lines.append(line.model_copy(update={"state": _state(run)}))
            if len(lines) == search.limit:
                break
    lines += await records_of(client).search(client, scope, search, without=[*runs])
    return sorted(lines, key=lambda line: (line.started, line.id), reverse=True)[: search.limit]


async def read_overview(client: Client, scope: Principal) -> Overview:
    """Count the sagas that ``search_sagas`` lists."""
    runs, recorded = await _under_way(client, scope)
    counts = await records_of(client).counts(scope)
    changes = [(count.hour, count.state, count.sagas) for count in counts]
    changes += [(line.started, line.state, -1) for line in recorded.values()]
    changes += [
        (recorded[saga].started if saga in recorded else run.start_time, _state(run), 1) for saga, run in runs.items()
    ]
    since = datetime.now(UTC) - _CHARTED
    states, hours, failed = dict.fromkeys(SagaState, 0), dict[datetime, Counter[SagaState]](), Counter[str]()
    for started, state, change in changes:
        states[state] += change
        if (hour := started.replace(minute=0, second=0, microsecond=0)) >= since:
            hours.setdefault(hour, Counter())[state] += change
    for count in counts:
        if count.failed_tool and count.hour >= since:
            failed[count.failed_tool] += count.sagas
    return Overview(
        states=states, hours={hour: +sagas for hour, sagas in hours.items()}, failed_tools=failed.most_common(5)
    )


async def _under_way(client: Client, scope: Principal) -> tuple[dict[str, WorkflowExecution], dict[str, SagaLine]]:
    """Return two mappings by saga id: each unfinished saga's newest running workflow, and its recorded line, if any."""
    query = "ExecutionStatus = 'Running' AND SagaState IN ('open', 'committed', 'compensating', 'needs_attention')"
    listed = [run async for run in client.list_workflows(f"{query} AND {owner_query(scope)}", limit=_MAX_UNDER_WAY)]
    runs = {saga_id_of(run.id): run for run in sorted(listed, key=lambda run: run.start_time)}
    return runs, {line.id: line for line in reversed(await records_of(client).lines_of(client, scope, [*runs]))}


def _state(run: WorkflowExecution) -> SagaState:
    return SagaState(run.typed_search_attributes[SAGA_STATE])


async def _from_history(client: Client, run: WorkflowExecution) -> SagaLine:
    saga_id, tools = saga_id_of(run.id), tools_of(client)
    history = await if_found(client.get_workflow_handle(saga_id).fetch_history())
    steps = await recorded_steps(history.events, client.data_converter) if history else []
    effects = [step for step in steps if not (tool := tools.find(step.tool)) or tool.effect is not Effect.READ]
    return SagaLine(
        **contents_of(saga_id, _state(run), effects, tools).model_dump(),
        id=saga_id,
        user=run.typed_search_attributes.get(SAGA_USER),
        state=_state(run),
        cause=None,
        started=run.start_time,
    )
