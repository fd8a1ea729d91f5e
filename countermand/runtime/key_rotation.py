"""Retires a payload key.

After a new key was put first in the list, three kinds of data still need the old key:

- Values in SQL get the new key. They include the states of idle conversations.
- Active conversations, whose workflows may never close, continue with a new history.
- All other histories can't be changed, and expire. ``rekey`` records the time of the rotation. Workflows that start
  later use only the new key, so the old one can be removed when no earlier workflow is left.

Redis needs nothing: a value that can't be read is a miss.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime

from sqlalchemy import Engine, delete, insert, select
from temporalio.client import Client, WorkflowExecution

from countermand.agents.chat.workflows.chat_session import ChatSession
from countermand.cache.sql_checkpointer import CHECKPOINT_SCHEMA, SEALED_CHECKPOINTS
from countermand.payloads.encryption import KEY_VARIABLE, EncryptionError
from countermand.runtime.databases import checkpoints_location, log_location
from countermand.saga.audit.database import LOG_SCHEMA, SEALED_RECORDS, KeyRotationRow
from countermand.saga.history.temporal_queries import bounded_gather, if_found
from countermand.saga.model.errors import AuditError
from countermand.saga.model.types import FrozenModel
from countermand.saga.records.encryption import envelope_of
from countermand.saga.storage.database import is_missing_file, open_database, reading, writing
from countermand.saga.storage.envelope import EnvelopeCodec, StorageLocation, UndecodableValue, key_id_in
from countermand.saga.storage.rekeying import EncryptedColumns
from countermand.settings import Settings

_WORKFLOWS_SHOWN = 3
_BATCHES_PER_PROGRESS_LINE = 50


class KeyRotationReport(FrozenModel):
    """What ``rekey`` has done.

    Attributes:
        key_id: The key that now encrypts.
        values: The number of values in SQL that were encrypted again, with that key.
        unreadable: The number of values that need a key which is not set, or that were tampered with.
        workflows: The workflows that were asked to continue with a new history.
    """

    key_id: str
    values: int
    unreadable: int
    workflows: int


class KeyUsage(FrozenModel):
    """What still needs which key.

    Attributes:
        values: By a key's id, how many values in SQL need it.
        rotated: Since when all processes encrypt with the current key; None until ``rekey`` has run.
        running: Some of the workflows from before then that have not closed.
        last_closed: When the last of the others closed; None if all have expired.
    """

    values: dict[str, int]
    rotated: datetime | None = None
    running: tuple[str, ...] = ()
    last_closed: datetime | None = None


async def rekey(client: Client, settings: Settings, progress: Callable[[str], None]) -> KeyRotationReport:
    """Encrypt all that can be rewritten with the client's first key. This can be interrupted and repeated.

    Raises:
        EncryptionError: There is no key.
        AuditError: A database is unavailable.
    """
    envelope = envelope_of(client)
    if envelope.cipher is None:
        raise EncryptionError(f"there is no key to encrypt with: set {KEY_VARIABLE}")

    with _encrypted_columns(settings) as databases:
        log_engine = databases[0].engine
        rotated = await asyncio.to_thread(_read_rotation, log_engine, envelope)
        values, unreadable = await asyncio.to_thread(_rekey_values, databases, envelope, progress)
        if rotated is None or values:
            # A value with an old key shows that some process was still using that key after the last rotation.
            rotated = datetime.now(UTC)
            await asyncio.to_thread(_write_rotation, log_engine, envelope, rotated)

    progress("Giving conversations new histories")
    workflows = await _renew_histories(client, started_before=rotated)
    return KeyRotationReport(
        key_id=key_id_in(envelope.header), values=values, unreadable=unreadable, workflows=workflows
    )


async def read_key_usage(client: Client, settings: Settings) -> KeyUsage:
    """Find out what still needs which key. Raises ``AuditError`` if a database is unavailable."""
    values = Counter[str]()
    with _encrypted_columns(settings) as databases:
        for database in databases:
            values += await asyncio.to_thread(database.count_by_key)
        rotated = await asyncio.to_thread(_read_rotation, databases[0].engine, envelope_of(client))
    if rotated is None:
        return KeyUsage(values=values)

    earlier = f"StartTime < '{rotated.isoformat()}'"
    running = client.list_workflows(f"{earlier} AND ExecutionStatus = 'Running'", limit=_WORKFLOWS_SHOWN)
    running_ids = [run.id async for run in running]
    # A few runs suffice, because Temporal lists the most recently closed first.
    closed = client.list_workflows(f"{earlier} AND ExecutionStatus != 'Running'", limit=_WORKFLOWS_SHOWN)
    close_times = [run.close_time or run.start_time async for run in closed]
    return KeyUsage(
        values=values, rotated=rotated, running=tuple(running_ids), last_closed=max(close_times, default=None)
    )


async def _renew_histories(client: Client, *, started_before: datetime) -> int:
    """Ask the older conversations to continue as new, and return their number.

    A conversation only gets a signal here. It continues as new when a worker handles that signal.
    """

    async def renew(session: WorkflowExecution) -> None:
        handle = client.get_workflow_handle(session.id, run_id=session.run_id)
        await if_found(handle.signal(ChatSession.renew_history, "the payload key was replaced"))

    query = (
        f"WorkflowType = 'ChatSession' AND ExecutionStatus = 'Running' AND StartTime < '{started_before.isoformat()}'"
    )
    sessions = [run async for run in client.list_workflows(query)]
    await bounded_gather(renew, sessions)
    return len(sessions)


def _rekey_values(
    databases: list[EncryptedColumns], envelope: EnvelopeCodec, progress: Callable[[str], None]
) -> tuple[int, int]:
    """Encrypt the databases' values again. Returns how many were encrypted, and how many could not be read."""
    values = 0
    unreadable = 0
    for database in databases:
        for number, batch in enumerate(database.rekey(envelope), start=1):
            values += batch.values
            unreadable += batch.unreadable
            if number % _BATCHES_PER_PROGRESS_LINE == 0:
                progress(f"Encrypted {values:,} values")
    return values, unreadable


@contextmanager
def _encrypted_columns(settings: Settings) -> Generator[list[EncryptedColumns]]:
    """Open the database of the records, and then that of the checkpoints, if a worker has created it."""
    with ExitStack() as stack:
        log = open_database(log_location(settings), LOG_SCHEMA, create=False)
        stack.callback(log.dispose)
        databases = [EncryptedColumns(log, SEALED_RECORDS)]
        location = checkpoints_location(settings)
        if not is_missing_file(location):
            checkpoints = open_database(location, CHECKPOINT_SCHEMA, create=False)
            stack.callback(checkpoints.dispose)
            databases.append(EncryptedColumns(checkpoints, SEALED_CHECKPOINTS))
        yield databases


def _read_rotation(engine: Engine, envelope: EnvelopeCodec) -> datetime | None:
    """Return the time since which all processes use the envelope's key; None if ``rekey`` has not run with it."""
    key_id = key_id_in(envelope.header)
    with reading(engine) as connection:
        since = connection.scalar(select(KeyRotationRow.since).filter_by(key_id=key_id))
    if since is None:
        return None
    try:
        return datetime.fromisoformat(envelope.open(since, _location_of_rotation(key_id)).decode())
    except UndecodableValue as error:
        raise AuditError(f"{error}: delete it from {KeyRotationRow.__tablename__}") from error


def _write_rotation(engine: Engine, envelope: EnvelopeCodec, rotated: datetime) -> None:
    """Store the time of the rotation. It is encrypted against tampering: it decides when old keys can go."""
    key_id = key_id_in(envelope.header)
    since = envelope.seal(rotated.isoformat().encode(), _location_of_rotation(key_id))
    with writing(engine) as connection:
        # Delete the rows of other keys too: if such a key became current again, its old time would be wrong.
        connection.execute(delete(KeyRotationRow))
        connection.execute(insert(KeyRotationRow).values(key_id=key_id, since=since))


def _location_of_rotation(key_id: str) -> StorageLocation:
    return StorageLocation("", "time of a rotation", key_id)
