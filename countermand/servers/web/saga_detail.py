"""Follows one saga by reading its workflow history, so that a page can catch up without a worker or Redis.

While a saga runs, its own history has nearly all that a page shows, and Temporal reports each new event. Afterwards,
later segments of its ledger may change it, as a revocation does. Their lengths are polled. Temporal Cloud bills each
query, so a saga is asked for its report only after one of its histories has grown.
"""

import asyncio
from collections.abc import AsyncGenerator, Sequence
from datetime import UTC, timedelta

from pydantic import BaseModel
from temporalio.api.enums.v1 import EventType
from temporalio.api.history.v1 import HistoryEvent
from temporalio.client import Client

from countermand.agents.chat.turn_io import TurnResult
from countermand.agents.chat.workflows.graph_turn import FIRST_RUN, GraphTurn
from countermand.saga.history.extract import decode, recorded_steps
from countermand.saga.history.load import read_report
from countermand.saga.history.runs import read_closed, why_gone
from countermand.saga.history.segments import locate
from countermand.saga.history.temporal_queries import follow_history, if_found
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.activity_inputs import STEP
from countermand.saga.model.ids import SagaName
from countermand.saga.model.reports import SagaState
from countermand.saga.model.toolset import tools_of
from countermand.saga.model.types import EffectKind, Principal
from countermand.saga.records.facts import ending_of
from countermand.saga.records.leftovers import leaves_only_traces
from countermand.saga.records.search import contents_of
from countermand.saga.records.store import records_of
from countermand.saga.recovery.guidance import decision_in_words, offers_for
from countermand.saga.recovery.saga_reader import SagaNotFound, read_saga
from countermand.servers.web.live_topics import TopicState
from countermand.servers.web.views import (
    SagaView,
    StepView,
    empty_report,
    is_final,
    referenced_objects,
    step_views,
)

_QUERY_TIMEOUT = timedelta(seconds=1)

_POLL_INTERVAL = 1.0

_STILL_CHANGING = {SagaState.OPEN, SagaState.COMPENSATING, SagaState.NEEDS_ATTENTION}
"""The states in which another workflow continues a saga whose own has closed."""


class _TurnStartFields(BaseModel):
    """The part of a turn's start input that a page shows."""

    text: str = ""
    principal: Principal = Principal()


async def follow_saga(client: Client, saga_id: str, *, forever: bool = False) -> AsyncGenerator[SagaView]:
    """Yield a saga whenever it changes, until nothing is left to undo or to decide. Raises like ``read_view``.

    With ``forever``, it then waits for a revocation.
    """
    seen = None
    while True:
        segments = await locate(client, saga_id)
        runs = segments.runs if segments else []
        if any(run.id == saga_id and run.close_time is None for run in runs):
            async for events in follow_history(client, saga_id):
                yield await _own_view(client, saga_id, events)
            continue

        lengths = {run.run_id: run.history_length for run in runs}
        if lengths != seen:
            seen = lengths
            view = await read_view(client, saga_id)
            yield view
            if not (forever or view.running or view.state in _STILL_CHANGING):
                return
        await asyncio.sleep(_POLL_INTERVAL)


async def read_view(client: Client, saga_id: str) -> SagaView:
    """Build a saga's view from all segments of its ledger.

    Raises:
        SagaNotFound: No saga has this id.
        RPCError: Temporal does not respond.
    """
    history = await if_found(client.get_workflow_handle(saga_id).fetch_history())
    if history:
        own = await _own_view(client, saga_id, history.events)
    else:
        own = await _recorded_view(client, saga_id)
    if own.ending and not ((segments := await locate(client, saga_id)) and segments.later):
        # A turn's result, or its empty record, has all there is to know. So no worker is needed.
        return own

    detail = await read_saga(client, saga_id)
    # ``detail`` includes what other workflows have undone since. Take only the undos from it, because the steps in
    # ``own`` also have what the saga's report adds, such as the outcome of a call that the policy has refused.
    undos = {step.no: step.undo for step in step_views(tools_of(client), detail.steps, empty_report(saga_id), {})}
    steps = tuple(step.model_copy(update={"undo": undos.get(step.no, step.undo)}) for step in own.steps)
    # A terminated saga has no running workflow for some seconds, until the janitor starts to undo it.
    awaits_recovery = own.running and not is_final(detail.state)
    return own.model_copy(
        update={
            "state": detail.state,
            "running": detail.running or awaits_recovery,
            "cause": detail.cause,
            "cancelled": detail.cancelled,
            "residuals": detail.residuals,
            "leaves_only_traces": leaves_only_traces(detail, tools_of(client)),
            "offers": offers_for(detail.residuals, detail.choices),
            "decisions": tuple(map(decision_in_words, detail.decisions)),
            "steps": steps,
        }
    )


async def _recorded_view(client: Client, saga_id: str) -> SagaView:
    """Build the view of a saga from its record, when Temporal has deleted its history, or a later saga has its id."""
    closed = await records_of(client).find_even_if_empty(client, saga_id)
    if closed is None and (name := SagaName.parse(saga_id)):
        closed = await read_closed(client, *name)
    tools = tools_of(client)
    if closed is None:
        raise SagaNotFound(await why_gone(client, saga_id) or f"saga {saga_id!r}: not found")
    # A step without an end would be shown as running.
    ended = [step.model_copy(update={"ended": closed.decided}) for step in closed.steps]
    return SagaView(
        id=saga_id,
        state=closed.state,
        running=False,
        cause=closed.cause,
        cancelled=False,
        steps=step_views(tools, ended, empty_report(saga_id), {}),
        residuals=closed.residuals,
        started=closed.started,
        ended=None,
        summary=contents_of(saga_id, closed.state, closed.steps, tools).summary,
        said=closed.said,
        by=closed.principal.user,
        ending=ending_of(closed) if closed.is_empty else "",
    )


async def _own_view(client: Client, saga_id: str, events: Sequence[HistoryEvent]) -> SagaView:
    """Build a saga's view from its own workflow alone, without later recoveries or revocations."""
    converter = client.data_converter
    tools = tools_of(client)
    started = events[0].workflow_execution_started_event_attributes
    last = events[-1]
    # A workflow that was terminated counts as running too, since its saga still has to be undone.
    running = last.event_type != EventType.EVENT_TYPE_WORKFLOW_EXECUTION_COMPLETED
    is_turn = started.workflow_type.name == GraphTurn.__name__

    steps = await recorded_steps(events, converter)
    result = None
    report = empty_report(saga_id)
    if is_turn and not running:
        result = await decode(converter, last.workflow_execution_completed_event_attributes.result, TurnResult)
        report = result.saga
    elif await _needs_query(client, events, steps, running=running):
        report = await read_report(client, saga_id, within=_QUERY_TIMEOUT) or report
    turn_start = await decode(converter, started.input, _TurnStartFields) if is_turn else _TurnStartFields()

    views = step_views(tools, steps, report, _attempts(events))
    effects = {view.no: view.effect for view in views}
    writes = [step for step in steps if effects[step.no] is not EffectKind.READ]
    principal = steps[0].call.principal if steps else turn_start.principal
    view = SagaView(
        id=saga_id,
        state=report.state,
        running=running,
        cause=report.cause,
        cancelled=report.cancelled,
        steps=tuple([await _with_referenced_objects(client, saga_id, step) for step in views]),
        residuals=report.residuals,
        started=events[0].event_time.ToDatetime(UTC),
        ended=None if running else last.event_time.ToDatetime(UTC),
        summary=contents_of(saga_id, report.state, writes, tools).summary,
        said=turn_start.text,
        by=principal.user,
    )
    return view.with_answer(result) if result else view


async def _needs_query(
    client: Client, events: Sequence[HistoryEvent], steps: Sequence[RecordedStep], *, running: bool
) -> bool:
    """Whether a saga must be asked for its report, because its history lacks something that a page shows.

    Pages must not slow down the workers, so a saga that is just making calls is not asked. The history lacks only its
    outcome, an approval for which it waits, and the cause of a rollback.
    """
    is_rolling_back = any(step.undo_no for step in steps)
    return not running or is_rolling_back or await _has_running_timer(client, events)


async def _with_referenced_objects(client: Client, saga_id: str, step: StepView) -> StepView:
    """Add to a step that waits for an approval the earlier results that explain its ids to the approver."""
    if step.approval is None:
        return step
    return step.model_copy(update={"subjects": await referenced_objects(client, saga_id, step.approval.args)})


async def _has_running_timer(client: Client, events: Sequence[HistoryEvent]) -> bool:
    """Whether a timer is running, as it does while a call waits for an approval. That of a first run does not count."""
    timers: dict[int, HistoryEvent] = {}
    for event in events:
        if event.event_type == EventType.EVENT_TYPE_TIMER_STARTED:
            timers[event.event_id] = event
        # In an event of another type these ids are 0, which no timer has.
        timers.pop(event.timer_fired_event_attributes.started_event_id, None)
        timers.pop(event.timer_canceled_event_attributes.started_event_id, None)
    summaries = [timer.user_metadata.summary for timer in timers.values() if timer.user_metadata.HasField("summary")]
    return len(timers) > (await client.data_converter.decode(summaries)).count(FIRST_RUN)


def _attempts(events: Sequence[HistoryEvent]) -> dict[int, int]:
    """Return how often each step was tried, by its number. Temporal records an attempt when it has ended."""
    step_by_event_id: dict[int, int] = {}
    attempts: dict[int, int] = {}
    for event in events:
        # In an event of another type, these attributes are empty.
        activity_id = event.activity_task_scheduled_event_attributes.activity_id
        started = event.activity_task_started_event_attributes

        number = activity_id.removeprefix(STEP)
        # The ids of a step's other activities, such as its undo, have a suffix.
        if activity_id.startswith(STEP) and number.isdigit():
            step_by_event_id[event.event_id] = int(number)
        if started.scheduled_event_id in step_by_event_id:
            no = step_by_event_id[started.scheduled_event_id]
            attempts[no] = attempts.get(no, 0) + started.attempt
    return attempts


async def follow_page(client: Client, saga_id: str, topic: TopicState, *, with_errors: bool) -> None:
    """Publish a saga, even after it ends: it may be revoked, and its residuals decided."""
    async for view in follow_saga(client, saga_id, forever=True):
        topic.put("saga", view.shown(with_errors=with_errors))
