"""A history file: the Temporal histories of one saga, decrypted.

They contain all that the workflow code has received and issued, so they can be replayed without a server or a provider.
"""

from pathlib import Path
from typing import Literal

from pydantic import JsonValue
from temporalio.client import Client, WorkflowHistory
from temporalio.contrib.pydantic import pydantic_data_converter

from countermand.saga.history.extract import recorded_steps
from countermand.saga.history.runs import describe_workflow
from countermand.saga.history.segments import locate
from countermand.saga.history.temporal_queries import quoted
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import JSON_OBJECT, FrozenModel, JsonObject
from countermand.saga.recovery.saga_reader import SagaNotFound
from tests.support.histories.payloads import decode_payloads

FORMAT = 1

_LEFT_OUT = frozenset({"stackTrace", "identity", "taskId", "requestId", "userMetadata", "workerVersion"})
"""Fields that name machines, processes and paths, or differ in every run; a replay needs none of them."""


class Run(FrozenModel):
    """One run of one workflow. ``history`` has the JSON format of Temporal's command line and web UI."""

    workflow_id: str
    workflow_type: str
    history: JsonObject

    def as_history(self) -> WorkflowHistory:
        """The history as Temporal's ``Replayer`` expects it."""
        return WorkflowHistory.from_json(self.workflow_id, {**self.history})

    async def steps(self, tools: Toolset) -> list[RecordedStep]:
        """The saga's steps, read from this run.

        Raises:
            ToolMissing: A step calls a tool that is not loaded.
        """
        steps = await recorded_steps(self.as_history().events, pydantic_data_converter)
        for step in steps:
            tools.named(step.tool)
        return steps


class SagaHistories(FrozenModel):
    """A saga: the runs of its workflow, then those of its later segments."""

    format: Literal[1] = FORMAT
    saga_id: str
    runs: tuple[Run, ...]

    def save(self, path: Path) -> None:
        """Write the histories to a file."""
        path.write_text(self.model_dump_json() + "\n", "utf-8")


async def export_histories(client: Client, saga_id: str) -> SagaHistories:
    """Read a saga's histories from Temporal.

    Raises:
        SagaNotFound: No workflow has this id, or its retention has passed.
    """
    runs: list[Run] = []
    segments = await locate(client, saga_id)
    for name in [run.id for run in segments.runs] if segments else []:
        newest = await describe_workflow(client, name)
        if newest is None:
            continue
        listed = [run async for run in client.list_workflows(f"WorkflowId = {quoted(name)}")]
        listed.sort(key=lambda run: run.start_time)
        # Temporal updates its list of workflows with a delay, so the newest run may not be listed yet.
        earlier_ids = [run.run_id for run in listed if run.run_id != newest.run_id]
        for run_id in (*earlier_ids, newest.run_id):
            history = await client.get_workflow_handle(name, run_id=run_id).fetch_history()
            for event in history.events:
                await decode_payloads(event, client.data_converter)
            plain = _without_local_details(JSON_OBJECT.validate_json(history.to_json()))
            runs.append(Run(workflow_id=name, workflow_type=newest.workflow_type, history=plain))
    if not runs:
        raise SagaNotFound(f"saga {saga_id!r} not found: 'countermand saga list' shows all sagas")
    return SagaHistories(saga_id=saga_id, runs=tuple(runs))


def load_histories(path: Path) -> SagaHistories:
    """Read a history file."""
    return SagaHistories.model_validate_json(path.read_text("utf-8"))


def _without_local_details(part: JsonObject) -> JsonObject:
    """Remove from a part of a history, at any depth, the fields in ``_LEFT_OUT`` and the names of sticky queues."""
    if part.get("kind") == "TASK_QUEUE_KIND_STICKY":
        # A sticky queue's own name contains the worker's host.
        return {"name": part.get("normalName", "")}
    return {name: _value_without_local_details(value) for name, value in part.items() if name not in _LEFT_OUT}


def _value_without_local_details(value: JsonValue) -> JsonValue:
    if isinstance(value, list):
        return [_value_without_local_details(item) for item in value]
    if isinstance(value, dict):
        return _without_local_details(value)
    return value
