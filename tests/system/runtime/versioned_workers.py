"""Workers of a given build, and orders for them."""

import uuid

from temporalio.client import Client, WorkflowHandle
from temporalio.worker import Worker

from countermand import SagaReport
from countermand.runtime.worker_versioning import deployment_of


def worker(client: Client, queue: str, build: str, order: type) -> Worker:
    return Worker(client, task_queue=queue, workflows=[order], deployment_config=deployment_of(queue, build))


async def start(client: Client, queue: str, count: int) -> list[WorkflowHandle[object, SagaReport]]:
    return [
        await client.start_workflow(
            "VersionedOrder", id=f"{queue}-{uuid.uuid4().hex}", task_queue=queue, result_type=SagaReport
        )
        for _ in range(count)
    ]
