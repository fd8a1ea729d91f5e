"""Previews and revokes a selection of sagas on the page.

An operator can select any of the tenant's sagas, and a customer those of one conversation. A ``RevocationJob`` builds
the preview, waits for its confirmation, and then revokes the sagas.
"""

from collections.abc import AsyncGenerator

from pydantic import JsonValue
from starlette.responses import Response, StreamingResponse
from temporalio.client import Client

from countermand.saga.model.access import Scope
from countermand.saga.model.ids import JOB
from countermand.saga.model.types import FrozenModel
from countermand.saga.recovery.revoking import NotRevocable
from countermand.saga.revocation import client as jobs
from countermand.saga.revocation.csv_export import csv_lines
from countermand.saga.revocation.job import JobConfirmation, RevocationJobStatus
from countermand.saga.revocation.listing import list_revocations
from countermand.saga.revocation.report import RevocationLine, revocation_lines, with_current_totals
from countermand.saga.revocation.selection import Selection
from countermand.servers.access.users import GRANTS, MESSAGE_COST, NotFound, Permission, RequestDenied
from countermand.servers.web import sessions
from countermand.servers.web.actions import Reason, check_may_revoke
from countermand.servers.web.endpoints import Name
from countermand.servers.web.live_topics import TopicState
from countermand.servers.web.site import RequestContext
from countermand.servers.web.views import as_json

_LISTED = 100
"""How many sagas with a problem the page lists, and how many without."""


class JobRefInput(FrozenModel):
    """An input about a job, by its id without the prefix."""

    job: Name


class ConfirmRevocationInput(JobRefInput):
    """The confirmation of a preview."""

    reason: Reason = "revoked on the page"


async def preview(call: RequestContext, given: Selection) -> JsonValue:
    """Start a preview, and return its job."""
    check_may_revoke(call, call.site.template.graph)
    call.site.access.quotas.spend(call.user, MESSAGE_COST)

    # Whatever the request says, the selection stays within the tenant, and a customer's within one conversation.
    if _is_operator(call):
        filters = {"user": call.site.access.account_named(given.user)} if given.user else {}
    else:
        # ``check_may_revoke`` has judged only this server's graph, so the sagas of other applications are left out.
        filters = {"user": call.user.name, "task_queue": call.site.template.task_queue}
        filters["thread"] = await _own_conversation(call, given)
    selection = given.model_copy(update={"tenant": call.user.tenant, **filters})

    job_id = await jobs.start_preview(call.site.client, selection, actor=_actor(call), scope=_scope(call))
    return {"job": job_id.removeprefix(JOB)}


async def _own_conversation(call: RequestContext, given: Selection) -> str:
    """The conversation that a customer's selection names.

    Other sagas may act for the customer too, such as a job that charges late fees. Only an operator revokes those.
    """
    # The id of a turn's saga begins with that of its conversation.
    name = given.thread or (given.id or given.after or "").partition("/")[0]
    if not name:
        raise RequestDenied("name a conversation, or one of its orders: only an operator can undo other orders")
    return await sessions.find(call, name, Permission.CHAT)


async def read(call: RequestContext, given: JobRefInput) -> JsonValue:
    """Return a job's status. Unless the job is at work, add its first sagas with a problem, and its first without."""
    status = await with_current_totals(call.site.client, await _status(call, given))
    if not call.user.sees_errors:
        status = status.model_copy(update={"failures": ()})
    problems: list[JsonValue] = []
    others: list[JsonValue] = []
    if not status.is_working:
        async for line in revocation_lines(call.site.client, status):
            shown = others if line.is_fine else problems
            if len(shown) < _LISTED:
                seen = line if call.user.sees_errors else line.for_customer()
                shown.append({**as_json(seen), "outcome": line.outcome, "why_left_whole": line.why_left_whole})
    return {
        **as_json(status),
        "chosen": str(status.selection),
        "sums": {name: ", ".join(amounts) for name, amounts in status.sums.items()},
        "may_change": status.is_working or not status.done.is_settled or status.uncounted > 0,
        "problems": problems,
        "others": others,
    }


async def listed(count: int, client: Client, scope: Scope, topic: TopicState) -> None:
    """Publish a tenant's newest revocations."""
    found = await list_revocations(client, scope, count + 1)
    topic.put("revocations", [{**as_json(job), "id": job.id.removeprefix(JOB)} for job in found[:count]])
    topic.put("has_more", len(found) > count)


async def confirm(call: RequestContext, given: ConfirmRevocationInput) -> JsonValue:
    """Confirm a preview, or continue its job."""
    status = await _status(call, given)
    await jobs.confirm(call.site.client, status.id, JobConfirmation(by=_actor(call), reason=given.reason))
    return {}


async def stop(call: RequestContext, given: JobRefInput) -> JsonValue:
    """Stop a job, or discard its preview."""
    status = await _status(call, given)
    await jobs.stop_revoke(call.site.client, status.id)
    return {}


async def table(call: RequestContext, given: JobRefInput) -> Response:
    """Every step of a job, as CSV."""
    status = await _status(call, given)
    lines = csv_lines(_lines(call, status))
    disposition = f'attachment; filename="revocation-{given.job}.csv"'
    return StreamingResponse(lines, media_type="text/csv", headers={"content-disposition": disposition})


async def _status(call: RequestContext, given: JobRefInput) -> RevocationJobStatus:
    """Read a job's status. Raises ``NotFound`` unless the user has requested the job, or operates its tenant."""
    try:
        status = await jobs.read_status(call.site.client, f"{JOB}{given.job}")
        jobs.check_may_control(status, _scope(call))
    except NotRevocable:
        raise NotFound(f"preview {given.job!r}") from None
    return status


async def _lines(call: RequestContext, status: RevocationJobStatus) -> AsyncGenerator[RevocationLine]:
    async for line in revocation_lines(call.site.client, status):
        yield line if call.user.sees_errors else line.for_customer()


def _scope(call: RequestContext) -> Scope:
    return call.user.scope(Permission.OPERATE if _is_operator(call) else Permission.CHAT)


def _is_operator(call: RequestContext) -> bool:
    return Permission.OPERATE in GRANTS[call.user.role]


def _actor(call: RequestContext) -> str:
    return f"{call.user.role}:{call.user.account}"
