"""What the page reads from the database: the list of orders, its overview, and the audit log."""

import asyncio
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from tempfile import TemporaryFile
from typing import IO

from pydantic import JsonValue
from starlette.background import BackgroundTask
from starlette.responses import Response, StreamingResponse

from countermand.agents.plain_words import shown_cause
from countermand.application.lists import as_listed, find_sagas
from countermand.saga.audit.database import LogReader, StoredLeaf, read_log
from countermand.saga.audit.entries import AuditEntry
from countermand.saga.audit.export import export, of_tenant
from countermand.saga.audit.keys import KEYRING_FILE, Keyring, read_keyring
from countermand.saga.audit.log import LOG_FILE
from countermand.saga.audit.receipt_checks import check_leaf
from countermand.saga.model.errors import AuditError
from countermand.saga.model.types import FrozenModel, JsonObject
from countermand.saga.records.overview import read_overview
from countermand.saga.records.search import SagaFilters, SagaListItem, SagaQuery
from countermand.servers.access.failures import describe
from countermand.servers.access.users import MESSAGE_COST, Permission
from countermand.servers.web.endpoints import NoInput, SagaRefInput
from countermand.servers.web.live_topics import TopicState
from countermand.servers.web.site import RequestContext, SiteContext
from countermand.servers.web.views import as_json

# The list of orders, which are the sagas with effects, and its overview.


async def search(call: RequestContext, given: SagaQuery) -> JsonValue:
    """Return a page of the ``sagas`` that the user may see, and the query parameters of the ``next`` page, if any."""
    given = with_account(call, given)
    accounts = [call.site.access.account_named(given.text)] if given.text else []
    items, has_more = await find_sagas(call.site.client, call.user.scope(Permission.VIEW), given, accounts)

    following: JsonValue = {"after": items[-1].started.isoformat(), "after_id": items[-1].id} if has_more else None
    return {"sagas": [as_listed(_as_seen(item, call)) for item in items], "next": following}


async def follow(call: RequestContext, given: SagaQuery, topic: TopicState) -> None:
    """Publish a page of the list of orders as a live topic."""
    topic.put("sagas", await search(call, given))


async def overview(call: RequestContext, given: SagaFilters, topic: TopicState) -> None:
    """Publish the figures of the sagas that the user may see."""
    figures = await read_overview(call.site.client, call.user.scope(Permission.VIEW), with_account(call, given))
    if not call.user.sees_errors:
        figures = figures.model_copy(update={"failures": (), "other_failures": 0})
    topic.put("overview", as_json(figures))


def with_account[FiltersT: SagaFilters](call: RequestContext, given: FiltersT) -> FiltersT:
    """Sagas record a user's account, which an operator may know only as an e-mail address."""
    return given.model_copy(update={"user": given.user and call.site.access.account_named(given.user)})


def _as_seen(item: SagaListItem, call: RequestContext) -> SagaListItem:
    """Remove from a list item the errors that are not for the user."""
    if call.user.sees_errors:
        return item.model_copy(update={"cause": item.cause and item.cause.for_operator()})
    facts = item.facts and item.facts.model_copy(update={"failures": ()})
    return item.model_copy(update={"cause": item.cause and shown_cause(item.cause, item.id), "facts": facts})


# A saga's receipts in the audit log, each with the result of its check.
#
# A receipt is a signature over a saga's entries, and its leaf is its position in the log. A recovery or a revocation
# adds another receipt. A verdict is the entry for a decision of the policy.


class _ReceiptView(FrozenModel):
    leaf: int
    key: str
    problems: list[str]
    entries: list[AuditEntry]


async def receipts(call: RequestContext, given: SagaRefInput) -> JsonObject:
    """A saga's receipts with their entries, and what is wrong with them if they were changed after signing."""
    try:
        checked = await asyncio.to_thread(_read_receipts, call.site, given.saga, call.user.tenant)
    except AuditError as error:
        _, problem = describe(error)
        return {"receipts": [], "problem": problem}
    return {"receipts": [as_json(receipt) for receipt in checked], "problem": ""}


def _read_receipts(site: SiteContext, saga_id: str, tenant: str) -> list[_ReceiptView]:
    ring = read_keyring(site.state_folder / KEYRING_FILE)
    with _read_log(site) as log:
        return [_checked_receipt(leaf, ring) for leaf in of_tenant(log.leaves_of(saga_id), tenant)]


def _checked_receipt(leaf: StoredLeaf, ring: Keyring) -> _ReceiptView:
    """Verify a leaf of the audit log against its signed receipt, and return its entries with what is wrong."""
    checked, findings = check_leaf(leaf.require_receipt(), leaf.entry_rows, leaf.number, ring)
    problems = [finding.message for finding in findings]
    if checked is None:
        return _ReceiptView(leaf=leaf.number, key="", problems=problems, entries=[])
    return _ReceiptView(leaf=leaf.number, key=checked.receipt.key, problems=problems, entries=list(checked.entries))


async def download_log(call: RequestContext, _given: NoInput) -> Response:
    """Download the tenant's part of the audit log, with the proofs that verify it."""
    call.site.access.quotas.spend(call.user, MESSAGE_COST)

    def write(file: IO[bytes]) -> None:
        with _read_log(call.site) as log:
            file.writelines(f"{line}\n".encode() for line in export(log, call.user.tenant))
        file.seek(0)

    # It is written first, so that an error is a status and no cut-off file, and a slow client holds no transaction.
    with ExitStack() as stack:
        file = stack.enter_context(TemporaryFile())
        await asyncio.to_thread(write, file)
        return StreamingResponse(
            iter(partial(file.read, 2**16), b""),
            media_type="application/jsonl",
            headers={"content-disposition": 'attachment; filename="audit.jsonl"'},
            background=BackgroundTask(stack.pop_all().close),
        )


def _read_log(site: SiteContext) -> AbstractContextManager[LogReader]:
    return read_log(site.audit_database or site.state_folder / LOG_FILE)
