"""A saga's receipts in the audit log, each with the result of its check."""

import asyncio
from pathlib import Path

from countermand.saga.audit.errors import AuditError
from countermand.saga.audit.keys import KEYRING_FILE, Keyring, read_keyring
from countermand.saga.audit.leaf_checks import check_leaf
from countermand.saga.audit.log import LOG_FILE
from countermand.saga.audit.reader import Leaf, read_log
from countermand.saga.model.types import JsonObject
from countermand.servers.web.endpoints import OfSaga
from countermand.servers.web.site import Call
from countermand.servers.web.views import as_json


async def receipts(call: Call, given: OfSaga) -> JsonObject:
    """A saga's receipts with their entries, and what is wrong with them if they were changed after signing."""
    return await asyncio.to_thread(_read, call.site.state_folder, given.saga, call.site.audit_database)


def _read(folder: Path, saga_id: str, database: str) -> JsonObject:
    try:
        ring = read_keyring(folder / KEYRING_FILE)
        with read_log(database or folder / LOG_FILE) as log:
            return {"receipts": [_receipt(leaf, ring) for leaf in log.leaves_of(saga_id)], "problem": ""}
    except AuditError as error:
        return {"receipts": [], "problem": str(error)}


def _receipt(leaf: Leaf, ring: Keyring) -> JsonObject:
    if leaf.receipt is None:
        raise AuditError(f"the receipt of leaf {leaf.number} is missing from the log: run 'countermand audit verify'")
    checked, findings = check_leaf(leaf.receipt, leaf.records, leaf.number, ring)
    return {
        "leaf": leaf.number,
        "key": checked.receipt.key if checked else "",
        "problems": [finding.message for finding in findings],
        "entries": [as_json(entry) for entry in checked.entries] if checked else [],
    }
