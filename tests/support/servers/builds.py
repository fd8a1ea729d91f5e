"""What an operator does to builds with Temporal's CLI, as in docs/guides/upgrades.md."""

import asyncio
import os
import sys
from pathlib import Path

from temporalio.api.enums.v1 import TaskQueueType
from temporalio.api.taskqueue.v1 import TaskQueue
from temporalio.api.workflowservice.v1 import DescribeTaskQueueRequest
from temporalio.client import Client

from countermand.runtime.worker_versioning import deployment_of
from countermand.testing import until

PATH = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
"""Has the program ``temporal``."""


async def _succeeds(client: Client, *arguments: str) -> bool:
    connection = ["--address", client.service_client.config.target_host, "--namespace", client.namespace]
    process = await asyncio.create_subprocess_exec("temporal", *arguments, *connection, env=os.environ | {"PATH": PATH})
    return await process.wait() == 0


async def activate(client: Client, task_queue: str, build_id: str) -> None:
    """Make a build the current one once its worker has connected, and wait until its task queue knows."""
    name = deployment_of(task_queue, build_id).version.deployment_name
    command = ["worker", "deployment", "set-current-version", "--deployment-name", name, "--build-id", build_id]
    request = DescribeTaskQueueRequest(
        namespace=client.namespace,
        task_queue=TaskQueue(name=task_queue),
        task_queue_type=TaskQueueType.TASK_QUEUE_TYPE_WORKFLOW,
    )

    async def is_routed() -> bool:
        described = await client.workflow_service.describe_task_queue(request, retry=True)
        return described.versioning_info.current_deployment_version.build_id == build_id

    await until(lambda: _succeeds(client, *command, "--yes"))
    await until(is_routed)


async def adopt(client: Client, task_queue: str, build_id: str) -> None:
    """Start to move the running workflows of a build to the current one."""
    name = deployment_of(task_queue, build_id).version.deployment_name
    query = f"TemporalWorkerDeploymentVersion = '{name}:{build_id}' AND ExecutionStatus = 'Running'"
    command = ["workflow", "update-options", "--versioning-override-behavior", "auto_upgrade", "--query", query]
    assert await _succeeds(client, *command, "--yes")
