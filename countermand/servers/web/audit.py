"""A saga's receipts in the audit log, each with the result of its check."""

import asyncio
from collections.abc import Iterator

from countermand.saga.audit.entries import Entry, VerdictEntry
from countermand.saga.audit.errors import AuditError
from countermand.saga.audit.keys import KEYRING_FILE, Keyring, read_keyring
from countermand.saga.audit.leaf_checks import check_leaf
from countermand.saga.audit.log import LOG_FILE
from countermand.saga.audit.reader import Leaf, read_log
from countermand.saga.model.types import Frozen, JsonObject
from countermand.servers.access.failures import describe
from countermand.servers.web.endpoints import OfSaga
from countermand.servers.web.site import Call, Site
from countermand.servers.web.views import as_json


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
    """Another tenant may have used the saga's id before. A receipt without a verdict continues the one before it."""
    owner = tenant
    for view in views:
        owner = next((entry.principal.tenant for entry in view.entries if isinstance(entry, VerdictEntry)), owner)
        if owner == tenant:
            yield view
