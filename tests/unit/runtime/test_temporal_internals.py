"""The installed SDK of Temporal still has the private names that ``runtime/temporal_internals.py`` uses."""

import ast
import asyncio
import inspect
import re
from pathlib import Path
from typing import cast, override

import temporalio.worker
from temporalio import workflow
from temporalio.common import VersioningBehavior
from temporalio.worker import Worker, WorkflowInstance, WorkflowInstanceDetails
from temporalio.worker.workflow_sandbox import SandboxedWorkflowRunner

from countermand.runtime import temporal_internals
from countermand.runtime.temporal_internals import (
    METADATA_QUERY,
    Completion,
    mark_as_shut_down,
    name_in_sandbox,
    prepend_marker,
    with_versioning_behavior,
    workflow_type_of,
)

ROOT = Path(__file__).parents[3]
SDK_WORKER = Path(temporalio.worker.__file__).parent


@workflow.defn(name="Example")
class ExampleWorkflow:
    @workflow.run
    async def run(self) -> None:
        return


def strings_in(folder: Path) -> set[str]:
    nodes = [node for path in folder.glob("*.py") for node in ast.walk(ast.parse(path.read_text("utf-8")))]
    return {node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)}


def details_of_example() -> WorkflowInstanceDetails:
    """The details that the SDK gives to a workflow runner, here when it validates a workflow."""
    received: list[WorkflowInstanceDetails] = []

    class Recording(SandboxedWorkflowRunner):
        @override
        def create_instance(self, det: WorkflowInstanceDetails) -> WorkflowInstance:
            received.append(det)
            return cast("WorkflowInstance", None)

    definition = workflow._Definition.must_from_class(ExampleWorkflow)
    Recording().prepare_workflow(definition)
    return received[0]


def test_the_sdk_answers_the_metadata_query() -> None:
    assert METADATA_QUERY in strings_in(SDK_WORKER)


def test_the_sandbox_renames_only_the_main_program() -> None:
    assert name_in_sandbox("__main__") != "__main__"
    assert name_in_sandbox("__main__") in strings_in(SDK_WORKER / "workflow_sandbox")
    assert name_in_sandbox("shop.tools") == "shop.tools"


async def test_the_shutdown_of_a_worker_that_is_marked_as_shut_down_returns() -> None:
    # A real worker needs a server, so this one gets only the events that its constructor would create.
    worker = Worker.__new__(Worker)
    for name in re.findall(r"self\.(\w+) = asyncio\.Event\(\)", inspect.getsource(Worker)):
        setattr(worker, name, asyncio.Event())
    assert not worker.is_shutdown

    mark_as_shut_down(worker)

    assert worker.is_shutdown
    await asyncio.wait_for(worker.shutdown(), timeout=5)


def test_a_runner_can_read_a_workflows_type_and_change_its_versioning_behavior() -> None:
    details = details_of_example()

    changed = with_versioning_behavior(details, VersioningBehavior.AUTO_UPGRADE)

    assert workflow_type_of(changed) == "Example"
    assert changed.defn.versioning_behavior is VersioningBehavior.AUTO_UPGRADE
    assert details.defn.versioning_behavior is not VersioningBehavior.AUTO_UPGRADE


def test_a_marker_does_not_hide_a_failure() -> None:
    completion = Completion()
    completion.failed.failure.message = "a bug in the workflow"

    prepend_marker(completion, "marker")

    assert completion.failed.failure.message == "a bug in the workflow"


def test_no_other_module_uses_a_private_name_of_the_sdk() -> None:
    private = re.compile(
        r"temporalio[\w.]*\._|temporalio\.bridge|from temporalio\S* import .*\b_\w|__temporal_"
        r"|\b(?:workflow|activity|worker|client|handle)\._[A-Za-z]|\bdet\.defn\b"
    )
    paths = [
        path for name in ("agents", "cache", "countermand", "saga", "tools") for path in (ROOT / name).rglob("*.py")
    ]

    users = {path.name for path in paths if private.search(path.read_text("utf-8"))}

    assert users == {Path(temporal_internals.__file__).name}
