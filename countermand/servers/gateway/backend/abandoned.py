"""Rolls back transactions that cannot be finished: their client is gone, or their workflow was terminated."""

import asyncio
from datetime import UTC, datetime, timedelta

import structlog
from temporalio.client import Client
from temporalio.service import RPCError

from countermand.saga.history.ledgers import quoted
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.reports import UNFINISHED
from countermand.saga.model.types import SagaOptions
from countermand.saga.model.workflow_ids import saga_id_of
from countermand.saga.recovery.recover import recover
from countermand.servers.gateway.link import Hub
from countermand.servers.gateway.transaction import GatewaySaga

_SWEEP_INTERVAL = 1.0
_GRACE = 10.0
"""Seconds that gateways have to connect to a new worker, before their transactions count as abandoned."""

_IDLE_TIMEOUT = 5.0
"""Seconds after the last gateway and the last transaction until a worker stops that was started for a gateway."""

_UNREACHABLE_TIMEOUT = 60.0
"""The same while Temporal does not respond, so that it is unknown whether there are transactions."""

log = structlog.get_logger()


async def roll_back_abandoned(client: Client, queue: str, hub: Hub, *, while_used: bool) -> None:
    """Look for abandoned transactions until cancelled, or with ``while_used`` until the worker is not needed.

    Args:
        client: Connected with ``GatewayPlugin``.
        queue: The gateway's task queue.
        hub: Knows which gateways are connected.
        while_used: See ``worker.run_worker``.
    """
    loop = asyncio.get_running_loop()
    started = last_used = loop.time()
    swept, abandoned = datetime.fromtimestamp(0, UTC), set[str]()
    while True:
        began = datetime.now(UTC)
        try:
            running = await _running(client, queue)
            if loop.time() > started + _GRACE:
                transactions = {name for name, kind in running.items() if kind == GatewaySaga.__name__}
                gone = {saga_id for saga_id in transactions if saga_id.partition("/")[0] not in hub.gateways}
                for saga_id in gone - abandoned:
                    await client.get_workflow_handle(saga_id).signal(GatewaySaga.disconnected)
                abandoned = gone
            await _recover_closed(client, queue, since=swept)
        except RPCError as error:
            log.warning("Temporal unavailable", error=error.message)
            if while_used and not hub.gateways and loop.time() > last_used + _UNREACHABLE_TIMEOUT:
                # The next worker continues when Temporal is back.
                return
        else:
            # Visibility lags a little behind.
            swept = began - timedelta(seconds=60)
            if running or hub.gateways:
                last_used = loop.time()
            elif while_used and loop.time() > last_used + _IDLE_TIMEOUT:
                return
        await asyncio.sleep(_SWEEP_INTERVAL)


async def _running(client: Client, queue: str) -> dict[str, str]:
    """The types of the workflows that need the worker, by id; not those that wait for an operator."""
    busy = "(WorkflowType != 'ResidualsWorkflow' OR SagaState = 'compensating')"
    query = f"{busy} AND ExecutionStatus = 'Running' AND TaskQueue = {quoted(queue)}"
    return {execution.id: execution.workflow_type async for execution in client.list_workflows(query)}


async def _recover_closed(client: Client, queue: str, *, since: datetime) -> None:
    """Recover sagas whose workflow was terminated: the janitor of other workers does not know their tools."""
    query = (
        f"TaskQueue = {quoted(queue)} AND SagaState IN ({', '.join(map(quoted, sorted(UNFINISHED)))}) "
        f"AND ExecutionStatus != 'Running' AND CloseTime >= {quoted(since.isoformat())}"
    )
    for saga_id in {saga_id_of(execution.id) async for execution in client.list_workflows(query)}:
        try:
            await recover(client, saga_id, SagaOptions())
        except CountermandError as error:
            # Such as a tool that is no longer in gateway.yaml. The worker must still serve the other transactions.
            log.warning("not rolled back", saga=saga_id, error=str(error))
