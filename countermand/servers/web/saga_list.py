"""What the page reads from the database: the list of orders, its overview, and a saga's receipts."""

import asyncio
from collections.abc import Iterator

from pydantic import JsonValue
from temporalio.client import Client

from countermand.saga.audit.database import StoredLeaf, read_log
from countermand.saga.audit.entries import AuditEntry, VerdictEntry
from countermand.saga.audit.keys import KEYRING_FILE, Keyring, read_keyring
from countermand.saga.audit.log import LOG_FILE
from countermand.saga.audit.receipt_checks import check_leaf
from countermand.saga.model.access import Scope
from countermand.saga.model.errors import AuditError
from countermand.saga.model.types import FrozenModel, JsonObject
from countermand.saga.records.listing import read_overview, search_sagas
from countermand.saga.records.search import SagaListItem, SagaQuery
from countermand.servers.access.failures import describe
from countermand.servers.access.users import Permission
from countermand.servers.web.endpoints import SagaRefInput
from countermand.servers.web.live_topics import TopicState
from countermand.servers.web.site import RequestContext, SiteContext
from countermand.servers.web.views import as_json

# The list of orders, which are the sagas with effects, and its overview.


async def search(call: RequestContext, given: SagaQuery) -> JsonValue:
    """A page of the sagas that the user may see."""
    given = with_account(call, given)
    return await _page(call.site.client, call.user.scope(Permission.VIEW), given, with_errors=call.user.sees_errors)


def with_account(call: RequestContext, given: SagaQuery) -> SagaQuery:
    """Replace the user in a search, who may be typed as an e-mail address, by the account that sagas record."""
    account = call.site.access.account_named(given.user) if given.user else None
    return given.model_copy(update={"user": account})


async def follow(client: Client, scope: Scope, given: SagaQuery, topic: TopicState, *, with_errors: bool) -> None:
    """Publish a page of the list of orders as a live topic."""
    topic.put("sagas", await _page(client, scope, given, with_errors=with_errors))


async def overview(client: Client, scope: Scope, topic: TopicState) -> None:
    """Publish the numbers for the overview's tiles and charts."""
    topic.put("overview", as_json(await read_overview(client, scope)))


async def _page(client: Client, scope: Scope, given: SagaQuery, *, with_errors: bool) -> JsonValue:
    """Return one page of ``sagas``, and in ``next`` the query parameters of the following page, if there is one."""
    # One more item than is shown, to find out whether another page follows.
    found = await search_sagas(client, scope, given.model_copy(update={"limit": given.limit + 1}))
    items = found[: given.limit]
    if not with_errors:
        items = [_for_customer(item) for item in items]

    following: JsonValue = None
    if len(found) > given.limit:
        following = {"after": items[-1].started.isoformat(), "after_id": items[-1].id}
    # The ``terms`` are the words by which a search finds a saga, which the page does not show.
    return {"sagas": [item.model_dump(mode="json", exclude={"terms"}) for item in items], "next": following}


def _for_customer(item: SagaListItem) -> SagaListItem:
    """Remove the text of exceptions from a list item's cause."""
    if item.cause is None:
        return item
    return item.model_copy(update={"cause": item.cause.for_customer(item.id)})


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
        checked = await asyncio.to_thread(_read_receipts, call.site, given.saga)
    except AuditError as error:
        _, problem = describe(error)
        return {"receipts": [], "problem": problem}
    return {"receipts": [as_json(receipt) for receipt in _of_tenant(checked, call.user.tenant)], "problem": ""}


def _read_receipts(site: SiteContext, saga_id: str) -> list[_ReceiptView]:
    ring = read_keyring(site.state_folder / KEYRING_FILE)
    with read_log(site.audit_database or site.state_folder / LOG_FILE) as log:
        return [_checked_receipt(leaf, ring) for leaf in log.leaves_of(saga_id)]


def _checked_receipt(leaf: StoredLeaf, ring: Keyring) -> _ReceiptView:
    """Verify a leaf of the audit log against its signed receipt, and return its entries with what is wrong."""
    checked, findings = check_leaf(leaf.require_receipt(), leaf.entry_rows, leaf.number, ring)
    return _ReceiptView(
        leaf=leaf.number,
        key=checked.receipt.key if checked else "",
        problems=[finding.message for finding in findings],
        entries=list(checked.entries) if checked else [],
    )


def _of_tenant(views: list[_ReceiptView], tenant: str) -> Iterator[_ReceiptView]:
    """Yield only a tenant's receipts. Another tenant may have used the same saga id earlier.

    Only a verdict names a tenant, so a receipt without one is taken to have the tenant of the receipt before it.
    """
    owner = tenant
    for view in views:
        verdicts = [entry for entry in view.entries if isinstance(entry, VerdictEntry)]
        if verdicts:
            owner = verdicts[0].principal.tenant
        if owner == tenant:
            yield view
