"""A bundle: the histories of one saga in one file.

The histories contain everything a replay needs: the start input, the calls of a team's model with their results (the
``countermand.run_calls`` updates), its answer (the result of ``run_graph``), the providers' responses (the results and
failures of the tools' activities), and every id.
"""

from pathlib import Path
from typing import Literal

from pydantic import JsonValue, ValidationError
from temporalio.client import Client, WorkflowHistory
from temporalio.contrib.pydantic import pydantic_data_converter

from countermand.payloads.converter import decode_payloads
from countermand.saga.history.runs import describe_workflow, quoted
from countermand.saga.history.steps import RecordedStep, recorded_steps
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.ids import workflow_ids_of
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import JSON_OBJECT, Frozen, JsonObject
from countermand.saga.recovery.sagas import SagaNotFound

FORMAT = 1

_LEFT_OUT = frozenset({"stackTrace", "identity", "taskId", "requestId", "userMetadata", "workerVersion"})
"""Fields that name machines, processes and paths, or differ in every run; a replay needs none of them."""


class BundleInvalid(CountermandError):
    """A bundle can't be read or used; the message names the file or saga, and the reason."""


class Run(Frozen):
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


class Bundle(Frozen):
    """A saga: the runs of its workflow, then those of its recovery, its revocation and its residuals workflow."""

    format: Literal[1] = FORMAT
    saga_id: str
    runs: tuple[Run, ...]


async def record(client: Client, saga_id: str) -> Bundle:
    """Read a saga's bundle from Temporal.

    Raises:
        SagaNotFound: No workflow has this id, or its retention has passed.
    """
    runs: list[Run] = []
    for name in workflow_ids_of(saga_id):
        newest = await describe_workflow(client, name)
        if newest is None:
            continue
        known = [run async for run in client.list_workflows(f"WorkflowId = {quoted(name)}")]
        # Visibility lags: the newest run may not be listed yet.
        ids = [run.run_id for run in sorted(known, key=lambda run: run.start_time) if run.run_id != newest.run_id]
        for run_id in (*ids, newest.run_id):
            history = await client.get_workflow_handle(name, run_id=run_id).fetch_history()
            for event in history.events:
                await decode_payloads(event, client.data_converter)
            plain = _only_needed(JSON_OBJECT.validate_json(history.to_json()))
            runs.append(Run(workflow_id=name, workflow_type=newest.workflow_type, history=plain))
    if not runs:
        raise SagaNotFound(f"saga {saga_id!r} not found: 'countermand saga list' shows all sagas")
    return Bundle(saga_id=saga_id, runs=tuple(runs))


def load(path: Path) -> Bundle:
    """Read a bundle from a file.

    Raises:
        BundleInvalid: The file can't be read, or is not a bundle.
    """
    try:
        return Bundle.model_validate_json(path.read_text("utf-8"))
    except OSError as error:
        raise BundleInvalid(f"bundle {path}: {error.strerror}: record it with 'countermand replay record'") from error
    except UnicodeDecodeError as error:
        raise BundleInvalid(f"bundle {path}: not UTF-8: record it with 'countermand replay record'") from error
    except ValidationError as error:
        first = error.errors()[0]
        where = ".".join(map(str, first["loc"])) or "the document"
        raise BundleInvalid(f"bundle {path}: {where}: {first['msg']}") from error


def save(bundle: Bundle, path: Path) -> None:
    """Write a bundle to a file."""
    path.write_text(bundle.model_dump_json() + "\n", "utf-8")


def _only_needed(history: JsonObject) -> JsonObject:
    if history.get("kind") == "TASK_QUEUE_KIND_STICKY":
        # Its own name contains the worker's host.
        return {"name": history.get("normalName", "")}
    return {name: _plain(value) for name, value in history.items() if name not in _LEFT_OUT}


def _plain(value: JsonValue) -> JsonValue:
    if isinstance(value, list):
        return [_plain(item) for item in value]
    return _only_needed(value) if isinstance(value, dict) else value
