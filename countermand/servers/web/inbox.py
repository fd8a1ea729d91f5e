"""Producers of live topics: pending approvals, residuals, conversations, and server health."""

import asyncio
from datetime import datetime, timedelta

from pydantic import JsonValue
from temporalio.client import Client, WorkflowExecution

from countermand.agents.chat.client import read_newest_request
from countermand.agents.chat.store import conversations_of, sessions_of
from countermand.application.lists import as_listed
from countermand.cache.sql_checkpointer import SqlCheckpointer
from countermand.saga.history.load import read_residuals
from countermand.saga.history.owners import SESSION_TYPE, ownership_of_saga
from countermand.saga.history.segments import name_of
from countermand.saga.history.shared_lists import RUNNING_RUNS
from countermand.saga.history.temporal_queries import bounded_gather, owner_filter
from countermand.saga.ledger.decisions import ResidualsReport
from countermand.saga.model.access import Scope
from countermand.saga.model.ids import SETTLE_TYPE, saga_id_of
from countermand.saga.model.reports import ApprovalRequest
from countermand.saga.model.types import JsonObject, Principal
from countermand.saga.policy.approvals import pending_approvals
from countermand.saga.records.store import records_of
from countermand.saga.recovery.guidance import decision_in_words, offers_for
from countermand.saga.recovery.janitor import janitor_health
from countermand.saga.recovery.stuck import count_audit_backlog
from countermand.servers.web.live_topics import TopicState
from countermand.servers.web.sessions import read_turn_view
from countermand.servers.web.views import SagaView, as_json, referenced_objects

MAX_LISTED = 100

_QUERY_TIMEOUT = timedelta(seconds=1)


async def health(client: Client, topic: TopicState) -> None:
    """Publish the problems that can make the lists incomplete or late. All tenants see them, so they name no saga."""
    problems: list[JsonValue] = []
    if (await janitor_health(client)).problem:
        problems.append("The janitor reports a problem, so lost sagas may not be recovered")
    if await count_audit_backlog(client):
        problems.append("The audit log can't be written, so orders that have just ended may be missing here")
    topic.put("health", problems)


async def approvals(client: Client, scope: Scope, topic: TopicState) -> None:
    """Publish the calls that wait for approval, each with its requester and the results that explain its ids."""

    async def describe(request: ApprovalRequest) -> JsonValue:
        saga_id = request.id.rpartition(":")[0]
        owner = await ownership_of_saga(client, saga_id)
        referenced: JsonValue = [as_json(view) for view in await referenced_objects(client, saga_id, request.args)]
        return {
            **as_json(request),
            "saga": saga_id,
            "by": owner.acts_for.user if owner else None,
            "subjects": referenced,
        }

    pending = await pending_approvals(client, owner=scope)
    topic.put("approvals", await bounded_gather(describe, pending.requests))


async def residuals(client: Client, scope: Scope, topic: TopicState) -> None:
    """Publish the sagas with effects that could not be undone, and the decisions on them so far."""
    runs = await RUNNING_RUNS.where(
        client, {"WorkflowType": [SETTLE_TYPE], **owner_filter(scope)}, limit=MAX_LISTED + 1
    )
    topic.put("has_more", len(runs) > MAX_LISTED)
    del runs[MAX_LISTED:]
    # All are asked at once, since a workflow without a worker takes the whole timeout, and would delay the others.
    reports = await bounded_gather(lambda run: _residuals_of(client, run), runs, limit=MAX_LISTED)

    saga_ids = [saga_id_of(run.id) for run in runs]
    items = await records_of(client).list_items_of(client, scope, saga_ids)
    orders = {item.name: as_listed(item) for item in items}
    topic.put("residuals", [{**_as_card(report), "order": orders.get(report.saga.id)} for report in reports if report])
    # A report is None if no worker responded in time.
    topic.put("unresponsive", [saga_id for saga_id, report in zip(saga_ids, reports, strict=True) if report is None])


def _as_card(report: ResidualsReport) -> JsonObject:
    saga = report.saga
    view = SagaView(
        id=saga.id,
        state=saga.state,
        running=False,
        cause=saga.cause,
        residuals=saga.residuals,
        offers=offers_for(saga.residuals, report.choices),
        decisions=tuple(map(decision_in_words, report.decisions)),
    )
    return view.shown(with_errors=True)


async def _residuals_of(client: Client, segment: WorkflowExecution) -> ResidualsReport | None:
    """A segment's report, under the name by which a decision finds its saga now."""
    report = await read_residuals(client, segment, within=_QUERY_TIMEOUT)
    if report is None:
        return None
    saga = report.saga.model_copy(update={"id": await name_of(client, segment.id)})
    return report.model_copy(update={"saga": saga})


async def conversations(count: int, client: Client, scope: Scope, topic: TopicState) -> None:
    """Publish the conversations that a user has used last, each with its first message."""
    # The database has a conversation only once a worker has taken its first message.
    running = await RUNNING_RUNS.where(client, {"WorkflowType": [SESSION_TYPE], **owner_filter(scope)}, limit=count + 1)
    used: dict[str, datetime] = {run.id: run.start_time for run in running}

    threads = conversations_of(client).checkpointer
    if isinstance(scope, Principal) and isinstance(threads, SqlCheckpointer):
        stored = await asyncio.to_thread(lambda: threads.last_writes(sessions_of(scope, threads)))
        for session, written in stored.items():
            used[session] = max(written, used.get(session, written))
    sessions = sorted(used, key=used.__getitem__, reverse=True)

    async def describe(session: str) -> JsonValue:
        first = await read_turn_view(client, session, 1, None)
        first = first or await read_turn_view(client, session, 1, await read_newest_request(client, session))
        return {"id": session, "used": used[session].isoformat(), "text": first.said[:200] if first else ""}

    topic.put("conversations", await bounded_gather(describe, sessions[:count]))
    topic.put("has_more", len(sessions) > count)
