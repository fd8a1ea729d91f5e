"""Ties a namespace to one database. With two, each could grant the same lock, and count half of a day's purchases.

The first worker of a namespace writes its database's id into a Temporal Schedule that never runs. Unlike a workflow, a
schedule needs no worker and does not expire. Unlike the namespace's own data, it needs no administrator's rights.
"""

from contextlib import suppress

from temporalio.client import (
    Client,
    Schedule,
    ScheduleActionStartWorkflow,
    ScheduleAlreadyRunningError,
    ScheduleSpec,
)
from temporalio.service import RPCError, RPCStatusCode

from countermand.saga.history.temporal_queries import if_found
from countermand.saga.model.errors import CountermandError, NoDatabase
from countermand.saga.records.shared_database import database_of
from countermand.saga.recovery.janitor import JANITOR

_SCHEDULE = "countermand-database"


async def check_same_database(client: Client) -> None:
    """Raise ``CountermandError`` if the other processes of the client's namespace use another database.

    A client without a database passes, since it refuses every call that needs one.
    """
    if not await _is_set_up(client):
        return
    with suppress(NoDatabase):
        own = await database_of(client).identify()
        if await _register(client, own) != own:
            raise CountermandError(
                f"the namespace {client.namespace!r} keeps its locks and limits in another database: give all its "
                "processes the same COUNTERMAND_AUDIT_DATABASE; if that database is lost, stop them and run "
                "'countermand admin restore'"
            )


async def adopt_database(client: Client) -> None:
    """Make the client's database that of its namespace, although it is new or has lost writes. No worker may run."""
    own = await database_of(client).declare_restored()
    if await _register(client, own) != own:
        await client.get_schedule_handle(_SCHEDULE).delete()
        await _register(client, own)


async def _is_set_up(client: Client) -> bool:
    """Whether ``admin setup`` has run. The namespace of a test server is shared by tests with their own databases."""
    try:
        return await if_found(client.get_schedule_handle(JANITOR).describe()) is not None
    except RPCError as error:
        # Temporal's time-skipping server has no schedules.
        if error.status is not RPCStatusCode.UNIMPLEMENTED:
            raise
        return False


async def _register(client: Client, database_id: str) -> str:
    """Store a database's id unless the namespace has one, and return the namespace's."""
    # A workflow id is not encrypted, so it can be read after any rotation of the payload key.
    never_started = ScheduleActionStartWorkflow(_SCHEDULE, id=database_id, task_queue=_SCHEDULE)
    try:
        await client.create_schedule(_SCHEDULE, Schedule(action=never_started, spec=ScheduleSpec()))
    except ScheduleAlreadyRunningError:
        described = await client.get_schedule_handle(_SCHEDULE).describe()
        return described.raw_description.schedule.action.start_workflow.workflow_id
    return database_id
