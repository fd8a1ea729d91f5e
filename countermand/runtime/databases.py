"""Opens the audit log, the saga records and the checkpoints at the locations that the settings name.

The log stores arguments and results as digests, with one salt per saga. The salts have their own database, so that
deleting one erases the data although the log is append-only.
"""

from contextlib import suppress
from datetime import timedelta
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING

from sqlalchemy import Engine

from countermand.payloads.encryption import load_cipher
from countermand.saga.audit.database import LOG_SCHEMA
from countermand.saga.audit.keys import KEYRING_FILE, Keyring, load_signer, trusted_keys
from countermand.saga.audit.log import LOG_FILE, SALTS_FILE, AuditLog
from countermand.saga.audit.watermarks import WatermarkStore
from countermand.saga.model.errors import AuditError
from countermand.saga.records.shared_database import SharedDatabase
from countermand.saga.records.store import SagaRecordStore
from countermand.saga.storage.database import open_database
from countermand.settings import Settings

if TYPE_CHECKING:
    from countermand.cache.sql_checkpointer import SqlCheckpointer


def open_audit_log(settings: Settings) -> AuditLog:
    """Open the log for writing.

    Raises:
        AuditError: There is no signing key, or a database can't be opened.
    """
    return AuditLog.in_folder(
        settings.state_folder,
        database=settings.audit_database,
        salts=settings.audit_salts,
        witness=settings.audit_witness,
        record_retention=timedelta(days=settings.record_days),
    )


def open_records(settings: Settings) -> SagaRecordStore:
    """Return a client's access to the records of closed sagas. The database is opened on first use."""
    location = log_location(settings)
    open_once = cache(partial(open_database, location, LOG_SCHEMA, create=False))

    def database() -> Engine | None:
        # By default the database is a SQLite file, which a worker may create only after this client has connected.
        if not settings.audit_database and not Path(location).exists():
            return None
        return open_once()

    return SagaRecordStore(
        database,
        partial(keys_trusted_in, settings.state_folder),
        timedelta(days=settings.record_days),
        WatermarkStore(settings.state_folder),
    )


def open_shared_database(settings: Settings) -> SharedDatabase:
    """Return a client's access to the rows that sagas share. The database is opened, or created, on first use."""
    open_once = cache(partial(open_database, log_location(settings), LOG_SCHEMA, create=True))
    return SharedDatabase(open_once, WatermarkStore(settings.state_folder))


def open_checkpoints(settings: Settings) -> SqlCheckpointer:
    """Open the checkpointer of served graphs. On SQLite it has its own file, so that it does not delay the log."""
    from countermand.cache.sql_checkpointer import SqlCheckpointer  # noqa: PLC0415 - it loads LangGraph

    return SqlCheckpointer(
        checkpoints_location(settings), load_cipher(settings.state_folder), accept_plain=settings.accept_plain_payloads
    )


def keys_trusted_in(folder: Path) -> Keyring:
    """Return the keys whose receipts a client trusts: the folder's keyring, and the signing key if there is one."""
    signer = None
    # Only workers need the signing key, so a client may well lack it.
    with suppress(AuditError):
        signer = load_signer(folder)
    return trusted_keys(folder / KEYRING_FILE, signer)


def log_location(settings: Settings) -> str | Path:
    """The file or the database URL of the log."""
    return settings.audit_database or settings.state_folder / LOG_FILE


def checkpoints_location(settings: Settings) -> str | Path:
    """The file or the database URL of the checkpoints."""
    return settings.audit_database or settings.state_folder / "checkpoints.db"


def salts_location(settings: Settings) -> str | Path:
    """The file or the database URL of the log's salts."""
    return settings.audit_salts or settings.state_folder / SALTS_FILE
