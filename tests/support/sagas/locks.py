"""The rows of the locks."""

import atexit
from functools import cache

from sqlalchemy import Engine, StaticPool, create_engine, delete, select
from temporalio.client import Client

from countermand import Principal
from countermand.saga.audit.database import HiddenEffectRow, LockRow, LogTables
from countermand.saga.locks.messages import user_digest
from countermand.saga.locks.table import LockTable
from countermand.saga.records.shared_database import database_of


async def queue_of(client: Client, name: str) -> list[str]:
    """The workflows that hold a lock or wait for it, in order."""
    query = select(LockRow.workflow).order_by(LockRow.position)
    return await database_of(client).read(
        lambda connection: [
            *connection.scalars(query.filter_by(lock=LockTable(connection, client.namespace).digest_of(name)))
        ]
    )


async def lose_locks(client: Client, user: Principal) -> None:
    """Delete the rows of a user's locks."""
    await database_of(client).write(
        lambda connection: connection.execute(delete(LockRow).filter_by(account=user_digest(user)))
    )


def database_in_memory() -> Engine:
    """A database without locks, until the next call. It is reused, since SQLAlchemy compiles anew for each engine."""
    with _engine().begin() as connection:
        connection.execute(delete(LockRow))
        connection.execute(delete(HiddenEffectRow))
    return _engine()


@cache
def _engine() -> Engine:
    engine = create_engine("sqlite://", poolclass=StaticPool, connect_args={"check_same_thread": False})
    atexit.register(engine.dispose)
    LogTables.metadata.create_all(engine)
    return engine
