"""Worker versioning: a running saga stays on its build, unless its workflow is in ``_LONG_LIVED``.

Temporal resumes a workflow by replaying its history, which can fail if the code has changed. A release therefore runs
two builds side by side:

1. The workers of build 2 start. Build 1 is still current, so they get no work.
2. An operator makes build 2 current. New sagas start there, and the open sagas remain pinned to build 1.
3. The workers of build 1 finish those sagas, and are then stopped.

If the old workers stop too early, their sagas stall until an operator moves them to the current build.
Operators use Temporal's CLI for this: see docs/guides/upgrades.md.
"""

import asyncio
import dataclasses
import logging
import uuid
from datetime import timedelta
from typing import override

from pydantic import Field
from temporalio.api.deployment.v1 import WorkerDeploymentInfo
from temporalio.api.enums.v1 import (
    TaskQueueType,
    WorkerVersioningMode,
)
from temporalio.api.taskqueue.v1 import TaskQueue
from temporalio.api.workflowservice.v1 import (
    DescribeTaskQueueRequest,
    DescribeWorkerDeploymentRequest,
    SetWorkerDeploymentCurrentVersionRequest,
)
from temporalio.client import Client, WorkflowFailureError
from temporalio.common import PinnedVersioningOverride, Priority, VersioningBehavior, WorkerDeploymentVersion
from temporalio.service import RPCError, RPCStatusCode
from temporalio.worker import (
    WorkerDeploymentConfig,
    WorkflowInstance,
    WorkflowInstanceDetails,
    WorkflowRunner,
)
from temporalio.worker.workflow_sandbox import SandboxedWorkflowRunner

from countermand.runtime.safe_replays import ReplaySafeWorkflowRunner
from countermand.runtime.temporal_internals import with_versioning_behavior, workflow_type_of
from countermand.saga.history.temporal_queries import StoredData, if_found, quoted
from countermand.saga.model.ids import BATCH_TYPE, SETTLE_TYPE
from countermand.saga.model.types import FrozenModel

_LONG_LIVED = frozenset(
    {
        "ApplicationSaga",
        "ChatSession",
        BATCH_TYPE,
        "StoredData",
        SETTLE_TYPE,
    }
)
"""Workflows that outlive a build, and so move to the current one with their next task.

An ``ApplicationSaga`` may pause for days, while its application's servers are replaced. It gets its tools as data and
leaves its calls to the client process, so any build can run it.
"""

ANSWER_WITHIN = timedelta(seconds=10)
"""A build has no worker if none takes an urgent task within this time."""


_RETRY_INTERVAL = 0.5
"""Seconds between two checks of whether Temporal has seen this process's workers."""

_WATCH_INTERVAL = 2.0
"""Seconds between two checks of whether the current build has a worker."""

_REMIND_INTERVAL = 600.0
"""Seconds between two warnings that only an operator can act on."""

_logger = logging.getLogger("countermand")


class _AutoUpgradeWorkflowRunner(ReplaySafeWorkflowRunner):
    """A workflow runner that gives the long-lived workflows the versioning behaviour ``AUTO_UPGRADE``.

    ``workflow.defn`` can't declare it: Temporal rejects every task with a behaviour from a worker without a version.
    """

    @override
    def create_instance(self, det: WorkflowInstanceDetails) -> WorkflowInstance:
        if workflow_type_of(det) in _LONG_LIVED:
            det = with_versioning_behavior(det, VersioningBehavior.AUTO_UPGRADE)
        return super().create_instance(det)


def deployment_of(task_queue: str, build_id: str) -> WorkerDeploymentConfig:
    """Return the deployment config for a task queue's workers, which pins workflows to their build by default."""
    return WorkerDeploymentConfig(
        version=WorkerDeploymentVersion(_deployment_name(task_queue), build_id),
        use_worker_versioning=True,
        default_versioning_behavior=VersioningBehavior.PINNED,
    )


def _deployment_name(task_queue: str) -> str:
    # The server reserves the dot.
    return task_queue.replace(".", "-")


def upgrading_runner(runner: WorkflowRunner | None) -> WorkflowRunner:
    """Return a workflow runner for a versioned worker, which lets long-lived workflows move to the current build."""
    if isinstance(runner, SandboxedWorkflowRunner):
        # The sandbox stays: ``runner_class`` is the runner that it uses inside.
        return dataclasses.replace(runner, runner_class=_AutoUpgradeWorkflowRunner)
    return _AutoUpgradeWorkflowRunner()


# The current build, on which new sagas start.


async def current_build(client: Client, task_queue: str) -> str:
    """The build on which new sagas start; empty if they go to workers without a build id."""
    return _current_in(await _describe(client, task_queue))


async def stand_by(client: Client, task_queue: str, build_id: str, *, is_application: bool) -> None:
    """Activate this process's build whenever no worker takes new sagas, as at the first start. Runs until cancelled.

    A dedicated worker never activates a build that was current before: it only finishes that build's sagas, and an
    outage of the newer workers must not undo their release. An application does, since it starts sagas itself.
    """
    while True:
        pause = _WATCH_INTERVAL
        try:
            deployment = await _describe(client, task_queue)
            own_build = _summary_of(deployment, build_id)
            if own_build is None:
                # Temporal has not seen this process's workers yet.
                pause = _RETRY_INTERVAL
            elif _current_in(deployment) != build_id:
                was_replaced = own_build.HasField("first_activation_time")
                if is_application or not was_replaced:
                    await _activate_if_unserved(client, task_queue, build_id, deployment)
        except RPCError as error:
            # Other errors are temporary, such as an outage or a concurrent change, so the next round tries again.
            if error.status in {RPCStatusCode.PERMISSION_DENIED, RPCStatusCode.UNIMPLEMENTED}:
                advice = "run 'temporal worker deployment set-current-version', or unset COUNTERMAND_BUILD_ID"
                _logger.warning("Temporal does not let build %s activate itself (%s): %s", build_id, error, advice)
                pause = _REMIND_INTERVAL
        await asyncio.sleep(pause)


async def _activate_if_unserved(
    client: Client, task_queue: str, build_id: str, deployment: WorkerDeploymentInfo
) -> None:
    """Make a build the current one, unless some worker already takes the task queue's new sagas."""
    current = _current_in(deployment)
    # ``_has_worker`` takes long to say no, so skip it at the first start, when there has never been a worker.
    may_be_served = bool(current) or await _lists_unversioned_worker(client, task_queue)
    if may_be_served and await _has_worker(client, task_queue):
        return
    if await current_build(client, task_queue) != current:
        # Another build was activated during that wait.
        return

    request = SetWorkerDeploymentCurrentVersionRequest(
        namespace=client.namespace, deployment_name=_deployment_name(task_queue), build_id=build_id
    )
    # Temporal would refuse a build that lacks one of the current build's queues, such as that of a removed provider.
    # But the current build has no worker, so that queue loses nothing.
    request.ignore_missing_task_queues = True
    await client.workflow_service.set_worker_deployment_current_version(request, retry=True)
    if current:
        _logger.warning(
            "build %s has no worker, so new sagas on %s now run on build %s: if the old build has unfinished "
            "sagas, start one of its workers",
            current,
            task_queue,
            build_id,
        )


# Earlier builds, which finish their sagas.


class TaskQueueBuilds(FrozenModel):
    """The builds of a task queue.

    Attributes:
        current: The build on which new sagas start.
        is_current_served: Whether that build has a worker.
        abandoned: For each earlier build without a worker, the number of workflows that are pinned to it.
    """

    current: str
    is_current_served: bool = True
    abandoned: dict[str, int] = Field(default_factory=dict[str, int])


async def read_builds(client: Client, task_queue: str) -> TaskQueueBuilds | None:
    """Find out which builds lack a worker, which takes ``ANSWER_WITHIN`` if one does. None if no build is current."""
    current = await current_build(client, task_queue)
    if not current:
        return None
    is_served, abandoned = await asyncio.gather(
        _has_worker(client, task_queue), _abandoned_workflows(client, task_queue, current)
    )
    return TaskQueueBuilds(current=current, is_current_served=is_served, abandoned=abandoned)


async def _abandoned_workflows(client: Client, task_queue: str, current: str) -> dict[str, int]:
    """Count the running workflows that are pinned to each earlier build without a worker."""
    deployment = await _describe(client, task_queue)
    pinned: dict[str, int] = {}
    for summary in deployment.version_summaries:
        build_id = summary.deployment_version.build_id
        if build_id == current:
            continue
        query = (
            f"TemporalWorkerDeploymentVersion = {quoted(f'{deployment.name}:{build_id}')} "
            "AND TemporalWorkflowVersioningBehavior = 'Pinned' AND ExecutionStatus = 'Running' "
            # ``_has_worker`` starts such a workflow, and another process may be calling it at this moment.
            "AND WorkflowType != 'StoredData'"
        )
        if count := (await client.count_workflows(query)).count:
            pinned[build_id] = count

    has_workers = await asyncio.gather(*(_has_worker(client, task_queue, build_id) for build_id in pinned))
    return {
        build_id: pinned[build_id] for build_id, is_served in zip(pinned, has_workers, strict=True) if not is_served
    }


# What Temporal knows about builds and their workers.


async def _describe(client: Client, task_queue: str) -> WorkerDeploymentInfo:
    """The deployment of a task queue; an empty one if no worker of the queue has had a build id."""
    request = DescribeWorkerDeploymentRequest(namespace=client.namespace, deployment_name=_deployment_name(task_queue))
    described = await if_found(client.workflow_service.describe_worker_deployment(request, retry=True))
    return described.worker_deployment_info if described else WorkerDeploymentInfo()


def _current_in(deployment: WorkerDeploymentInfo) -> str:
    return deployment.routing_config.current_deployment_version.build_id


def _summary_of(
    deployment: WorkerDeploymentInfo, build_id: str
) -> WorkerDeploymentInfo.WorkerDeploymentVersionSummary | None:
    """Return what Temporal knows about a build; None if it has not seen a worker of that build."""
    for summary in deployment.version_summaries:
        if summary.deployment_version.build_id == build_id:
            return summary
    return None


async def _has_worker(client: Client, task_queue: str, build_id: str | None = None) -> bool:
    """Whether a worker of a build takes tasks; by default, of the current build.

    Temporal still lists a worker for minutes after it has stopped, so this sends a task that does nothing instead.
    """
    pinned = PinnedVersioningOverride(deployment_of(task_queue, build_id).version) if build_id else None
    try:
        await client.execute_workflow(
            StoredData.run,
            None,
            id=f"countermand/anyone/{uuid.uuid4().hex}",
            task_queue=task_queue,
            execution_timeout=ANSWER_WITHIN,
            versioning_override=pinned,
            # Ahead of the backlog of busy workers.
            priority=Priority(priority_key=1),
        )
    except WorkflowFailureError:
        # No worker has taken the workflow, so it has timed out.
        return False
    return True


async def _lists_unversioned_worker(client: Client, task_queue: str) -> bool:
    """Whether a worker without a build id has served a task queue in the last minutes."""
    request = DescribeTaskQueueRequest(
        namespace=client.namespace,
        task_queue=TaskQueue(name=task_queue),
        task_queue_type=TaskQueueType.TASK_QUEUE_TYPE_WORKFLOW,
    )
    described = await client.workflow_service.describe_task_queue(request, retry=True)
    modes = {poller.deployment_options.worker_versioning_mode for poller in described.pollers}
    return any(mode != WorkerVersioningMode.WORKER_VERSIONING_MODE_VERSIONED for mode in modes)
