"""What the page reads from the database: the list of orders, its overview, and a saga's receipts."""

import asyncio
from collections.abc import Iterator

from pydantic import JsonValue
from temporalio.client import Client

from countermand.saga.audit.checks import check_leaf
from countermand.saga.audit.database import Leaf, read_log
from countermand.saga.audit.entries import Entry, VerdictEntry
from countermand.saga.audit.keys import KEYRING_FILE, Keyring, read_keyring
from countermand.saga.audit.log import LOG_FILE
from countermand.saga.model.errors import AuditError
from countermand.saga.model.types import Frozen, JsonObject, Principal
from countermand.saga.records.lines import Search
from countermand.saga.records.listing import read_overview, search_sagas
from countermand.servers.access.failures import describe
from countermand.servers.access.users import Permission
from countermand.servers.web.endpoints import OfSaga
from countermand.servers.web.live import Table
from countermand.servers.web.site import Call, Site
from countermand.servers.web.views import as_json

# The list of orders, which are the sagas with effects, and its overview.


async def search(call: Call, given: Search) -> JsonValue:
    """A page of the sagas that the user may see."""
    given = with_account(call, given)
    return await _page(call.site.client, call.user.scope(Permission.VIEW), given, with_errors=call.user.sees_errors)


def with_account(call: Call, given: Search) -> Search:
    """A search with the account of the user that it names."""
    return given.model_copy(update={"user": call.site.access.account_named(given.user) if given.user else None})


async def follow(client: Client, scope: Principal, given: Search, table: Table, *, with_errors: bool) -> None:
    """Publish a page of the list of orders as a live topic."""
    table.put("sagas", await _page(client, scope, given, with_errors=with_errors))


async def overview(client: Client, scope: Principal, table: Table) -> None:
    """Publish the numbers for the overview's tiles and charts."""
    table.put("overview", as_json(await read_overview(client, scope)))


async def _page(client: Client, scope: Principal, given: Search, *, with_errors: bool) -> JsonValue:
    """Return one page of ``sagas``, and in ``next`` the query parameters of the following page, if there is one."""
    lines = await search_sagas(client, scope, given.model_copy(update={"limit": given.limit + 1}))
    if not with_errors:
        lines = [line.model_copy(update={"cause": line.cause and line.cause.for_customer(line.id)}) for line in lines]
    last = lines[-2] if len(lines) > given.limit else None
    return {
        "sagas": [line.model_dump(mode="json", exclude={"terms"}) for line in lines[: given.limit]],
        "next": {"after": last.started.isoformat(), "after_id": last.id} if last else None,
    }


# A saga's receipts in the audit log, each with the result of its check.


class _ReceiptView(Frozen):
    leaf: int
    key: str
    problems: list[str]
    entries: list[Entry]


async def receipts(call: Call, given: OfSaga) -> JsonObject:
    """A saga's receipts with their entries, and what is wrong with them if they were changed after signing."""
    try:
        checked = await asyncio.to_thread(_read, call.site, given.saga)
    except AuditError as error:
        return {"receipts": [], "problem": describe(error)[1]}
    return {"receipts": [as_json(receipt) for receipt in _of_tenant(checked, call.user.tenant)], "problem": ""}


def _read(site: Site, saga_id: str) -> list[_ReceiptView]:
    ring = read_keyring(site.state_folder / KEYRING_FILE)
    with read_log(site.audit_database or site.state_folder / LOG_FILE) as log:
        return [_check(leaf, ring) for leaf in log.leaves_of(saga_id)]


def _check(leaf: Leaf, ring: Keyring) -> _ReceiptView:
    if leaf.receipt is None:
        raise AuditError(f"the receipt of leaf {leaf.number} is missing from the log: run 'countermand audit verify'")
    checked, findings = check_leaf(leaf.receipt, leaf.records, leaf.number, ring)
    return _ReceiptView(
        leaf=leaf.number,
        key=checked.receipt.key if checked else "",
        problems=[finding.message for finding in findings],
        entries=list(checked.entries) if checked else [],
    )


def _of_tenant(views: list[_ReceiptView], tenant: str) -> Iterator[_ReceiptView]:
    """Yield only the tenant's receipts, as ids can be reused. One without a verdict has the previous one's tenant."""
    owner = tenant
    for view in views:
        owner = next((entry.principal.tenant for entry in view.entries if isinstance(entry, VerdictEntry)), owner)
        if owner == tenant:
            yield view
