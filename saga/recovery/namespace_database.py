"""Ties a namespace to one database. With two, each could grant the same lock, and count half of a day's purchases.

The first worker of a namespace writes its database's epoch into a paused Temporal Schedule. Unlike a workflow, that
needs no worker and does not expire. Unlike the namespace's own data, it needs no administrator's rights.
"""

import asyncio
from contextlib import suppress
from pathlib import Path

from sqlalchemy import inspect, select
from temporalio.api.workflowservice.v1 import DescribeNamespaceRequest
from temporalio.client import (
    Client,
    Schedule,
    ScheduleActionStartWorkflow,
    ScheduleAlreadyRunningError,
    ScheduleSpec,
    ScheduleState,
)
from temporalio.service import RPCError, RPCStatusCode

from countermand.saga.audit.database import LOG_SCHEMA, NamespaceRow
from countermand.saga.history.temporal_queries import if_found
from countermand.saga.model.errors import AuditError, NoDatabase, WrongDatabase
from countermand.saga.records.shared_database import database_of
from countermand.saga.recovery.namespace import TEST_NAMESPACE
from countermand.saga.storage.database import is_missing_file, open_database, reading

_SCHEDULE = "countermand-database"


async def register_database(client: Client) -> None:
    """Make the client's database that of its namespace. Raises ``WrongDatabase`` if that has another.

    A client without a database passes, since it refuses every call that needs one.
    """
    if await _is_for_tests(client):
        return
    with suppress(NoDatabase):
        own = await database_of(client).epoch()
        if await _register(client, own) != own:
            raise WrongDatabase(client.namespace)


async def check_same_database(client: Client, database: str | Path) -> None:
    """Raise ``WrongDatabase`` if the client's namespace has another database. This writes nothing.

    With the wrong one, an erasure would report success, and a revocation would find nothing to undo.
    """
    registered = await if_found(_registered_epoch(client))
    # During an outage, a command that needs the database fails by itself, and the others must still work.
    with suppress(AuditError):
        if registered and registered != await asyncio.to_thread(_stored_epoch, database, client.namespace):
            raise WrongDatabase(client.namespace)


def _stored_epoch(database: str | Path, namespace: str) -> str | None:
    """Read a namespace's epoch, if it has one here. Unlike a writer, this neither creates nor migrates any table."""
    if is_missing_file(database):
        return None
    engine = open_database(database, LOG_SCHEMA, create=False)
    try:
        with reading(engine) as connection:
            if not inspect(connection).has_table(NamespaceRow.__tablename__):
                return None
            return connection.scalar(select(NamespaceRow.epoch).filter_by(name=namespace))
    finally:
        engine.dispose()


async def adopt_database(client: Client) -> None:
    """Make the client's database that of its namespace, although it is new or has lost writes. No worker may run."""
    database = database_of(client)
    # The database that was backed up may still run at its old address. It keeps the old epoch, and so is refused.
    await database.end_epoch()
    await if_found(client.get_schedule_handle(_SCHEDULE).delete())
    await register_database(client)


async def _is_for_tests(client: Client) -> bool:
    request = DescribeNamespaceRequest(namespace=client.namespace)
    described = await client.workflow_service.describe_namespace(request, retry=True)
    return TEST_NAMESPACE in described.namespace_info.data


async def _register(client: Client, epoch: str) -> str:
    """Store an epoch unless the namespace has one, and return the namespace's."""
    # A workflow id is not encrypted, so it can be read after any rotation of the payload key.
    never_started = ScheduleActionStartWorkflow(_SCHEDULE, id=epoch, task_queue=_SCHEDULE)
    # Temporal deletes a schedule that has nothing left to do after a week, unless it is paused.
    paused = ScheduleState(paused=True, note="Names the database of this namespace. Don't unpause or delete it.")
    try:
        await client.create_schedule(_SCHEDULE, Schedule(action=never_started, spec=ScheduleSpec(), state=paused))
    except ScheduleAlreadyRunningError:
        return await _registered_epoch(client)
    except RPCError as error:
        # Temporal's time-skipping server has no schedules.
        if error.status is not RPCStatusCode.UNIMPLEMENTED:
            raise
    return epoch


async def _registered_epoch(client: Client) -> str:
    described = await client.get_schedule_handle(_SCHEDULE).describe()
    return described.raw_description.schedule.action.start_workflow.workflow_id
