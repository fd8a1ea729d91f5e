"""Worker versioning: each saga stays on the build that started it, while new ones start on the current build."""

import asyncio
import dataclasses

from temporalio.api.enums.v1 import RoutingConfigUpdateState
from temporalio.api.workflowservice.v1 import DescribeWorkerDeploymentRequest, SetWorkerDeploymentCurrentVersionRequest
from temporalio.client import Client
from temporalio.common import VersioningBehavior, WorkerDeploymentVersion
from temporalio.service import RPCError, RPCStatusCode
from temporalio.worker import (
    UnsandboxedWorkflowRunner,
    WorkerDeploymentConfig,
    WorkflowInstance,
    WorkflowInstanceDetails,
    WorkflowRunner,
)
from temporalio.worker.workflow_sandbox import SandboxedWorkflowRunner
from typing_extensions import override

from countermand.saga.model.errors import CountermandError

_LONG_LIVED = frozenset({"ChatSession", "SessionTurn", "Swarm", "StoredData", "ResidualsWorkflow", "LimitsWorkflow"})
"""Workflows that outlive a build, and so move to the current one with their next task."""


_POLL_INTERVAL = 0.1
"""Seconds."""


class _LongLivedUpgrade(UnsandboxedWorkflowRunner):
    """A workflow runner that gives the long-lived workflows the versioning behaviour ``AUTO_UPGRADE``.

    ``workflow.defn`` can't declare it: Temporal rejects every task with a behaviour from a worker without a version.
    """

    @override
    def create_instance(self, det: WorkflowInstanceDetails) -> WorkflowInstance:
        if det.defn.name in _LONG_LIVED:
            upgraded = dataclasses.replace(det.defn, versioning_behavior=VersioningBehavior.AUTO_UPGRADE)
            det = dataclasses.replace(det, defn=upgraded)
        return super().create_instance(det)


class NotActivated(CountermandError):
    """Temporal refused to make a build the current one."""


def deployment_of(task_queue: str, build_id: str) -> WorkerDeploymentConfig:
    """Return the deployment config for a task queue's workers, which pins each saga to the build that started it."""
    return WorkerDeploymentConfig(
        # The server reserves the dot.
        version=WorkerDeploymentVersion(task_queue.replace(".", "-"), build_id),
        use_worker_versioning=True,
        default_versioning_behavior=VersioningBehavior.PINNED,
    )


def upgrading_runner(runner: WorkflowRunner | None) -> WorkflowRunner:
    """Return a workflow runner for a versioned worker, which lets long-lived workflows move to the current build."""
    if isinstance(runner, SandboxedWorkflowRunner):
        return dataclasses.replace(runner, runner_class=_LongLivedUpgrade)
    return _LongLivedUpgrade()


async def activate(client: Client, task_queue: str, build_id: str) -> None:
    """Start new sagas on a build from now on. Its workers must be running.

    Raises:
        NotActivated: The build's workers are not running, or do not serve all task queues.
    """
    version = deployment_of(task_queue, build_id).version
    request = SetWorkerDeploymentCurrentVersionRequest(
        namespace=client.namespace, deployment_name=version.deployment_name, build_id=version.build_id
    )
    try:
        await client.workflow_service.set_worker_deployment_current_version(request, retry=True)
    except RPCError as error:
        if error.status in {RPCStatusCode.NOT_FOUND, RPCStatusCode.FAILED_PRECONDITION}:
            raise NotActivated(
                f"build {build_id!r} does not serve {task_queue} yet ({error.message}): start "
                f"'countermand worker --build-id {build_id}' first"
            ) from error
        raise
    while not await _is_routed(client, version.deployment_name):  # noqa: ASYNC110 - the server sends no event
        await asyncio.sleep(_POLL_INTERVAL)


async def _is_routed(client: Client, deployment: str) -> bool:
    """Whether all task queues know the deployment's current build; before that, sagas may start on the previous one."""
    request = DescribeWorkerDeploymentRequest(namespace=client.namespace, deployment_name=deployment)
    described = await client.workflow_service.describe_worker_deployment(request, retry=True)
    state = described.worker_deployment_info.routing_config_update_state
    return state != RoutingConfigUpdateState.ROUTING_CONFIG_UPDATE_STATE_IN_PROGRESS
