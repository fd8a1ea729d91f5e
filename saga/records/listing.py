"""Lists the sagas that are orders, for the web page and the command line.

Neither source has them all. Temporal knows the sagas that are still running, and the records know those that have
closed. A saga can be in both: one that committed yesterday has a record, and while it is being revoked it also has a
running workflow. Such a saga appears once, with the start from its record and the state from its workflow.
"""

from dataclasses import dataclass
from datetime import datetime
from typing import Annotated

from pydantic import BeforeValidator
from temporalio.api.history.v1 import HistoryEvent
from temporalio.client import Client, WorkflowExecution

from countermand.saga.history.extract import decode, recorded_steps
from countermand.saga.history.runs import APPLICATION_WORKFLOWS
from countermand.saga.history.segments import name_of
from countermand.saga.history.shared_lists import RUNNING_RUNS
from countermand.saga.history.temporal_queries import SAGA_STATE, SAGA_TENANT, SAGA_USER, if_found, owner_filter
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.access import Scope
from countermand.saga.model.ids import SEGMENTS_OF_0_6, SagaName, SegmentId, first_later_segment
from countermand.saga.model.reports import SagaState
from countermand.saga.model.toolset import tools_of
from countermand.saga.model.types import ANONYMOUS, EffectKind, Principal, StoredModel
from countermand.saga.model.user_accounts import stored_name
from countermand.saga.records.facts import facts_so_far, states_of
from countermand.saga.records.search import SagaListItem, SagaQuery, contents_of, origin_labels
from countermand.saga.records.store import records_of
from countermand.saga.records.words import words_in, words_of

_MAX_RUNNING = 5_000
# A committed saga's workflow still runs while it writes the record.
_STATES_WHILE_RUNNING = (SagaState.OPEN, SagaState.COMMITTED, SagaState.COMPENSATING, SagaState.NEEDS_ATTENTION)


@dataclass(frozen=True)
class RunningSaga:
    """A saga with its newest running workflow, and its recorded list item if an earlier workflow has closed it."""

    name: SagaName
    run: WorkflowExecution
    recorded: SagaListItem | None

    @property
    def id(self) -> str:
        """The saga's id."""
        return self.name.saga_id

    @property
    def started(self) -> datetime:
        """When its first workflow started."""
        return self.recorded.started if self.recorded else self.run.start_time

    @property
    def state(self) -> SagaState:
        """Its present state."""
        return SagaState(self.run.typed_search_attributes[SAGA_STATE])

    @property
    def user(self) -> str | None:
        """The stored name of its user."""
        return self.run.typed_search_attributes.get(SAGA_USER)

    def may_match(self, search: SagaQuery) -> bool:
        """Apply all filters but those for which the saga's history may have to be read."""
        if not search.covers(self.started, self.id):
            return False
        is_of_user = search.user is None or stored_name(search.user) == self.user
        is_of_batch = search.batch is None or self.id.startswith(f"{search.batch}/")
        has_state = search.state in {None, self.state} and (not search.ending or self.state in states_of(search.ending))
        return has_state and is_of_user and is_of_batch


async def search_sagas(
    client: Client, scope: Scope | None, search: SagaQuery, *others: SagaQuery
) -> list[SagaListItem]:
    """Return a page of the sagas of a user, a tenant or, with None, all tenants; the newest first.

    A saga may match one of the ``others`` instead, which are other readings of the search's text.
    """
    running = await running_sagas(client, scope)
    searches = [*dict.fromkeys([search, *others])]

    # Each source supplies up to a full page, since the newest sagas may all be in one of them.
    items = await _search_running(client, [saga for saga in running if saga.may_match(search)], searches)
    for each in searches:
        items += await records_of(client).search(client, scope, each, without=[saga.name for saga in running])

    distinct = {(item.started, item.id): item for item in items}
    return [distinct[key] for key in sorted(distinct, reverse=True)[: search.limit]]


async def _search_running(client: Client, running: list[RunningSaga], searches: list[SagaQuery]) -> list[SagaListItem]:
    """Return the list items of the newest running sagas that match, and read no more histories than a page needs."""
    saga_ids = [saga.id for saga in running]
    with_text = {search: await records_of(client).with_text(client, search.text, saga_ids) for search in searches}

    items: list[SagaListItem] = []
    for saga in sorted(running, key=lambda saga: (saga.started, saga.id), reverse=True):
        if saga.recorded:
            item = saga.recorded.model_copy(update={"state": saga.state})
            readings = [search for search in searches if saga.name in with_text[search]]
        else:
            item, words = await read_running(client, saga)
            readings = [each for each in searches if not each.text or words >= {*(words_in(each.text) or [each.text])}]
        if any(search.selects(item) for search in readings):
            is_superseded = await name_of(client, saga.run.id) != saga.id
            items.append(item.model_copy(update={"is_superseded": is_superseded}))
        if len(items) == searches[0].limit:
            break
    return items


async def running_sagas(client: Client, scope: Scope | None) -> list[RunningSaga]:
    """Return each saga within a scope that has a running workflow."""
    wanted = {SAGA_STATE.name: _STATES_WHILE_RUNNING, **(owner_filter(scope) if scope else {})}
    runs = await RUNNING_RUNS.where(client, wanted, limit=_MAX_RUNNING)

    # A saga may have several workflows. The newest is written last.
    newest_runs: dict[SagaName, WorkflowExecution] = {}
    for run in sorted(runs, key=lambda run: run.start_time):
        if segment := SegmentId.parse(run.id):
            newest_runs[segment.saga] = run
        elif not run.id.startswith(SEGMENTS_OF_0_6):
            newest_runs[first_later_segment(run.id, run.run_id, run.parent_id).saga] = run
    items = await records_of(client).list_items_of(client, scope, [name.saga_id for name in newest_runs])
    recorded = {SagaName(item.id, item.execution): item for item in items}

    return [RunningSaga(name, run, recorded.get(name)) for name, run in newest_runs.items()]


async def read_running(client: Client, saga: RunningSaga) -> tuple[SagaListItem, set[str]]:
    """Build the list item and the words of a saga that has no record yet. Like a record, they omit the reads."""
    tools = tools_of(client)
    history = await if_found(client.get_workflow_handle(saga.id).fetch_history())
    events = history.events if history else list[HistoryEvent]()
    steps = await recorded_steps(events, client.data_converter)
    start = await _start_of(client, events[0]) if events else _Start()

    effects: list[RecordedStep] = []
    for step in steps:
        tool = tools.find(step.tool)
        if tool is None or tool.effect is not EffectKind.READ:
            effects.append(step)

    labels = {"thread": start.thread or start.session or ""}
    # The search attribute may be a pseudonym.
    user = start.principal.user or saga.user
    if steps:
        user = steps[0].call.principal.user
        labels = origin_labels(steps[0].call, thread=start.thread, task_queue=saga.run.task_queue)

    is_undone = saga.state in {SagaState.COMPENSATING, SagaState.NEEDS_ATTENTION}
    residuals = {step.no for step in effects if is_undone}
    said = f"{start.earlier_text}\n{start.text}".strip()
    item = SagaListItem(
        **contents_of(saga.id, saga.state, effects, tools, labels=labels).model_dump(),
        id=saga.id,
        execution=saga.name.execution,
        tenant=saga.run.typed_search_attributes.get(SAGA_TENANT) or "",
        task_queue=saga.run.task_queue,
        user=user,
        state=saga.state,
        cause=None,
        started=saga.run.start_time,
        facts=facts_so_far(saga.state, effects, residuals, tools, said, declared={}),
    )
    texts = (said, *(step.message for step in effects))
    return item, words_of(saga.id, (user, labels["thread"], item.summary), effects, texts=texts)


class _Start(StoredModel):
    """What the start of a saga says about it. A wrapped graph's has a ``thread``, and a served graph's a ``text``."""

    thread: Annotated[str, BeforeValidator(lambda given: given if isinstance(given, str) else "")] = ""
    session: str | None = None
    earlier_text: str = ""
    text: str = ""
    principal: Principal = ANONYMOUS


async def _start_of(client: Client, first: HistoryEvent) -> _Start:
    started = first.workflow_execution_started_event_attributes
    if started.workflow_type.name not in APPLICATION_WORKFLOWS:
        return _Start()
    return await decode(client.data_converter, started.input, _Start)
