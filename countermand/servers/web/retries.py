"""Previews and retries the undos that have failed for one cause."""

from pydantic import Field, JsonValue

from countermand.saga.model.types import FrozenModel
from countermand.saga.records.facts import FailureId
from countermand.saga.records.search import SagaFilters
from countermand.saga.recovery.retries import AT_ONCE, preview_retry, retry_undos
from countermand.servers.access.users import Permission
from countermand.servers.web.actions import Reason
from countermand.servers.web.endpoints import WorkflowId
from countermand.servers.web.saga_list import with_account
from countermand.servers.web.site import RequestContext
from countermand.servers.web.views import as_json

_PREVIEWED = 500


class RetryPreviewInput(SagaFilters):
    """A cause, and the filters of the overview that has shown it."""

    failure: FailureId


class RetryInput(FrozenModel):
    """Some sagas of a preview. The page sends a few at a time, and so can show its progress."""

    failure: FailureId
    sagas: tuple[WorkflowId, ...] = Field(min_length=1, max_length=AT_ONCE)
    reason: Reason = ""


async def preview(call: RequestContext, given: RetryPreviewInput) -> JsonValue:
    """Return the newest sagas whose undos would be retried."""
    scope = call.user.scope(Permission.OPERATE)
    found = await preview_retry(call.site.client, scope, with_account(call, given), given.failure, limit=_PREVIEWED + 1)
    return {"sagas": [*map(as_json, found[:_PREVIEWED])], "has_more": len(found) > _PREVIEWED, "at_once": AT_ONCE}


async def retry(call: RequestContext, given: RetryInput) -> JsonValue:
    """Retry those of the sagas that belong to the operator's tenant."""
    scope = call.user.scope(Permission.OPERATE)
    by = call.user.account
    results = await retry_undos(call.site.client, scope, given.failure, given.sagas, by=by, reason=given.reason)
    return {"results": [*map(as_json, results)]}
