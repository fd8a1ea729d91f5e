"""Reads a saga's steps from the histories of all its workflows, and payloads that were too large to carry."""

import asyncio
from collections import OrderedDict
from weakref import WeakKeyDictionary

from pydantic import JsonValue
from temporalio.client import Client, WorkflowExecutionDescription
from temporalio.exceptions import ApplicationError
from temporalio.service import RPCError, RPCStatusCode

from countermand.saga.audit.entries import digest
from countermand.saga.history.requests import if_found
from countermand.saga.history.steps import RecordedStep, merge_runs, recorded_steps
from countermand.saga.model.plan import PLANNED_SAGA
from countermand.saga.model.serving import tools_of
from countermand.saga.model.types import JsonObject, LeftOut, StepContext
from countermand.saga.model.workflow_ids import workflow_ids_of

_WITH_OPTIONS = {"AgentSaga", "DrivenSaga", "GatewaySaga", PLANNED_SAGA}
"""The workflows whose start input contains the saga's options."""

_CACHED_SAGAS = 4
"""Sagas whose steps a process caches: a rollback reads the same saga once per step."""


async def all_steps(client: Client, saga_id: str) -> list[RecordedStep]:
    """A saga's steps from every run of its workflow, recovery, revocation and residuals."""
    return merge_runs(await _runs(client, saga_id))


async def describe_workflow(client: Client, workflow_id: str) -> WorkflowExecutionDescription | None:
    """Describe the newest run of a workflow id; None if there is none."""
    return await if_found(client.get_workflow_handle(workflow_id).describe())


async def approver_of(client: Client, saga_id: str) -> str:
    """The saga's ``SagaOptions.approver``, which also applies to decisions about its recovery and revocation."""
    events = client.get_workflow_handle(saga_id).fetch_history_events(page_size=1)
    started = (await anext(events)).workflow_execution_started_event_attributes
    if started.workflow_type.name not in _WITH_OPTIONS:
        return ""
    start: list[JsonValue] = await client.data_converter.decode(started.input.payloads)
    match start:
        case [{"options": {"approver": str(approver)}}]:
            return approver
        case _:
            return ""


def quoted(value: str) -> str:
    """A string literal for a visibility query, with quotes and backslashes escaped."""
    return "'" + value.replace("\\", "\\\\").replace("'", "\\'") + "'"


async def read_left_out(
    client: Client, call: StepContext, tool: str, left_out: LeftOut
) -> tuple[JsonObject, JsonObject | None]:
    """Read a step's arguments and result, which were too large to carry, from the saga's histories.

    Raises:
        ApplicationError: No history has them, or not any more. Not retryable.
    """
    cache = _caches.setdefault(client, _StepCache())
    for fresh in (False, True):
        runs = await cache.runs(client, call.saga_id, fresh=fresh)
        candidates = [step for run in runs for step in run if (step.no, step.tool) == (call.step_no, tool)]
        args = next(
            (step.args for step in candidates if step.left_out is None and digest(step.args) == left_out.args), None
        )
        results = [step.result for step in candidates if step.result is not None]
        result = next((result for result in results if left_out.result == digest(result)), None)
        if args is not None and (result is not None or left_out.result is None):
            return args, result
    raise ApplicationError(
        f"the arguments or the result of {tool} (step {call.step_no}) were too large to carry, and no history of saga "
        f"{call.saga_id} has them: undo the step at its provider, then decide --done-by-hand",
        type="LeftOutAndLost",
        non_retryable=True,
    )


class _StepCache:
    """The steps of the most recently read sagas."""

    def __init__(self) -> None:
        self._runs: OrderedDict[str, list[list[RecordedStep]]] = OrderedDict()
        self._locks: dict[str, asyncio.Lock] = {}

    async def runs(self, client: Client, saga_id: str, *, fresh: bool) -> list[list[RecordedStep]]:
        """The steps of every run, possibly from the cache; ``fresh`` reads the histories again."""
        async with self._locks.setdefault(saga_id, asyncio.Lock()):
            if fresh or saga_id not in self._runs:
                self._runs[saga_id] = await _runs(client, saga_id)
            self._runs.move_to_end(saga_id)
            while len(self._runs) > _CACHED_SAGAS:
                oldest, _ = self._runs.popitem(last=False)
                self._locks.pop(oldest, None)
            return self._runs[saga_id]


_caches: WeakKeyDictionary[Client, _StepCache] = WeakKeyDictionary()


async def _runs(client: Client, saga_id: str) -> list[list[RecordedStep]]:
    runs: list[list[RecordedStep]] = []
    for name in workflow_ids_of(saga_id):
        newest = await describe_workflow(client, name)
        if newest is None:
            continue
        for run_id in {newest.run_id, *await _listed_runs(client, name)}:
            history = await client.get_workflow_handle(name, run_id=run_id).fetch_history()
            runs.append(await recorded_steps(history.events, client.data_converter, tools_of(client)))
    return runs


async def _listed_runs(client: Client, workflow_id: str) -> list[str]:
    """The run ids that visibility lists; none on Temporal's time-skipping test server, which can't list."""
    try:
        return [run.run_id async for run in client.list_workflows(f"WorkflowId = {quoted(workflow_id)}")]
    except RPCError as error:
        if error.status is RPCStatusCode.UNIMPLEMENTED:
            return []
        raise
