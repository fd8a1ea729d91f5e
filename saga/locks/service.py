"""The activity that asks for locks, and the worker of ``LocksWorkflow``.

Sagas on any task queue share the locks, and none of these queues is sure to have a worker. So the workflow has its own
queue, which a process begins to serve when it first needs a lock.
"""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from contextvars import Context
from datetime import timedelta

from temporalio import activity
from temporalio.client import Client, WithStartWorkflowOperation
from temporalio.common import WorkflowIDConflictPolicy
from temporalio.service import ServiceClient
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from countermand.saga.history.holders import holds_locks
from countermand.saga.locks.table import Answer, LockTable, Request
from countermand.saga.locks.workflow import LOCKS, LocksWorkflow

REQUEST_LOCKS = "countermand.request_locks"


class LockService:
    """A process's access to the locks."""

    def __init__(self) -> None:
        self._users = 0
        self._workers: dict[tuple[ServiceClient, str], tuple[Worker, asyncio.Task[None]]] = {}

    @asynccontextmanager
    async def in_use(self) -> AsyncGenerator[None]:
        """Surrounds each worker of sagas; after the last one, the worker of the locks stops too."""
        self._users += 1
        try:
            yield
        finally:
            self._users -= 1
            while not self._users and self._workers:
                _, (worker, running) = self._workers.popitem()
                await asyncio.gather(worker.shutdown(), running)

    @activity.defn(name=REQUEST_LOCKS)
    async def request(self, request: Request) -> Answer:
        """Ask for locks, and release those in the way whose sagas ended without doing so."""
        client = self._served(activity.client())
        while True:
            start = WithStartWorkflowOperation(
                LocksWorkflow.run,
                LockTable(),
                id=LOCKS,
                task_queue=LOCKS,
                id_conflict_policy=WorkflowIDConflictPolicy.USE_EXISTING,
                task_timeout=timedelta(seconds=5),
            )
            answer = await client.execute_update_with_start_workflow(
                LocksWorkflow.request, request, start_workflow_operation=start
            )
            abandoned = [hold for hold in answer.holds if not await holds_locks(activity.client(), hold.workflow_id)]
            if not abandoned:
                return answer.model_copy(update={"holds": ()})
            await client.get_workflow_handle(LOCKS).signal(LocksWorkflow.release_abandoned, abandoned)

    def _served(self, client: Client) -> Client:
        """A client without plugins, for a namespace whose locks this process serves."""
        namespace = (client.service_client, client.namespace)
        if namespace not in self._workers:
            worker = Worker(
                Client(client.service_client, namespace=client.namespace, data_converter=client.data_converter),
                task_queue=LOCKS,
                workflows=[LocksWorkflow],
                workflow_runner=UnsandboxedWorkflowRunner(),
                sticky_queue_schedule_to_start_timeout=timedelta(seconds=1),
            )
            # It outlives the activity that starts it.
            self._workers[namespace] = worker, asyncio.create_task(worker.run(), context=Context())
        return self._workers[namespace][0].client
