"""What a workflow with a retry policy does about the saga of its earlier attempt.

Each attempt is an execution of its own, with new keys, so no provider would recognize its calls as repeats::

    the earlier saga           the retry
    has left no effect         runs a new saga
    has committed              makes no call, and gets the recorded results
    is being rolled back       fails, and leaves the saga to a later attempt
    anything else              fails for good

The next run of a cron schedule, a continue-as-new and a reused id all begin with attempt 1, and so with a new saga.
"""

from datetime import timedelta

from pydantic import BaseModel
from temporalio import activity, workflow
from temporalio.client import Client, WorkflowHistory
from temporalio.exceptions import ApplicationError

from countermand.saga.execution.activity_context import heartbeats
from countermand.saga.execution.size_limits import slim
from countermand.saga.execution.step import SagaStep
from countermand.saga.history.extract import recorded_steps
from countermand.saga.history.load import load as load_saga
from countermand.saga.history.temporal_queries import if_found
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.default_timeouts import SLOW_HEARTBEAT_TIMEOUT
from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.ids import SAGA_RUN, execution_of
from countermand.saga.model.lossy_results import load_result
from countermand.saga.model.pending import Queued
from countermand.saga.model.reports import UNFINISHED, SagaReport, SagaState
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.toolset import served_tools
from countermand.saga.model.types import CallOutcome, FrozenModel, JsonObject
from countermand.saga.policy.calls import parse_arguments, stored_arguments


class EarlierSaga(FrozenModel):
    """The saga of an earlier attempt.

    Attributes:
        run_id: The run of that attempt.
        obstacle: Why the retry can neither use this saga nor run another; empty if the saga has committed.
        is_rolling_back: Whether the obstacle will pass by itself.
        steps: The steps of a saga that has committed.
    """

    run_id: str
    obstacle: str = ""
    is_rolling_back: bool = False
    steps: tuple[RecordedStep, ...] = ()


class CommittedCalls:
    """Answers a retry's calls from the saga that an earlier attempt has committed. Each step answers one call."""

    def __init__(self, steps: tuple[RecordedStep, ...]) -> None:
        self._steps = steps
        self._unused = [step for step in steps if step.left_out is None]

    def result_of(self, tool: ToolSpec, args: BaseModel | JsonObject) -> BaseModel:
        """Return the result of an equal call, or raise its refusal. Raises ``ApplicationError`` if it has neither."""
        if isinstance(args, dict) or not isinstance(args, tool.args):
            given = args.model_dump(mode="json", by_alias=True) if isinstance(args, BaseModel) else args
            args = parse_arguments(tool.args, given)
        stored = stored_arguments(args)
        names = {tool.name, *tool.formerly}
        step = next((step for step in self._unused if step.tool in names and step.args == stored), None)
        if step is not None:
            self._unused.remove(step)
            if step.outcome is CallOutcome.REFUSED:
                raise ToolRefused(f"{tool.name}: {step.message}")
            if step.outcome is CallOutcome.DONE and step.in_effect:
                return Queued() if tool.outbox else load_result(tool.result, step.result)
        raise _not_repeated(f"has committed, and has no result for this call of {tool.name}")

    def report(self) -> SagaReport:
        """The report of the committed saga."""
        steps = tuple(SagaStep.of(step, served_tools()).report() for step in self._steps)
        return SagaReport(id=workflow.info().workflow_id, state=SagaState.COMMITTED, steps=steps)


async def calls_of_earlier_attempt() -> CommittedCalls | None:
    """Return what an earlier attempt has committed; None if a new saga may run. Raises ``ApplicationError``."""
    info = workflow.info()
    if info.attempt == 1 or not info.continued_run_id:
        return None
    # Retried without a limit: no call is safe without the answer.
    earlier = await workflow.execute_activity(
        find_earlier_saga,
        args=[info.workflow_id, info.continued_run_id],
        summary="what did the earlier attempts do?",
        start_to_close_timeout=timedelta(minutes=5),
        heartbeat_timeout=SLOW_HEARTBEAT_TIMEOUT,
    )
    if earlier is None:
        return None
    if earlier.obstacle:
        raise _not_repeated(earlier.obstacle, may_retry=earlier.is_rolling_back)
    workflow.upsert_memo({SAGA_RUN: {info.run_id: earlier.run_id}})
    return CommittedCalls(earlier.steps)


def _not_repeated(why: str, *, may_retry: bool = False) -> ApplicationError:
    return ApplicationError(
        f"this retry has made no call, because the saga of an earlier attempt {why}: see 'countermand saga show "
        f"{workflow.info().workflow_id}'",
        type="SagaNotRepeated",
        non_retryable=not may_retry,
    )


@activity.defn(name="countermand.find_earlier_saga")
async def find_earlier_saga(saga_id: str, run_id: str) -> EarlierSaga | None:
    """Find the last attempt up to ``run_id`` that has made calls. Returns None if it has left no effect."""
    client = activity.client()
    async with heartbeats():
        while True:
            history = await if_found(client.get_workflow_handle(saga_id, run_id=run_id).fetch_history())
            if history is None:
                return EarlierSaga(run_id=run_id, obstacle="may have committed, and its history is gone")
            if await recorded_steps(history.events, client.data_converter):
                # That attempt has checked those before it.
                return await _left_by(client, history, run_id)
            started = history.events[0].workflow_execution_started_event_attributes
            if started.attempt == 1:
                return None
            run_id = started.continued_execution_run_id


async def _left_by(client: Client, history: WorkflowHistory, run_id: str) -> EarlierSaga | None:
    """Apply the table at the top of this module to the attempt with this history."""
    execution = execution_of(history.events[0].workflow_execution_started_event_attributes.original_execution_run_id)
    ledger = await load_saga(client, history.workflow_id, execution, run_id=run_id)
    if ledger is None:
        return EarlierSaga(run_id=run_id, obstacle="may have committed, and its history is gone")
    if ledger.saga.is_revoked:
        return EarlierSaga(run_id=run_id, obstacle="was revoked")

    state, steps = ledger.saga.state, [step.changed(is_settled=False) for step in ledger.saga.steps]
    if state == SagaState.COMPENSATED or all(SagaStep.of(step, served_tools()).leaves_no_effect for step in steps):
        return None
    if state == SagaState.COMMITTED:
        return EarlierSaga(run_id=run_id, steps=slim(steps))
    return EarlierSaga(run_id=run_id, obstacle="still has effects", is_rolling_back=state in UNFINISHED)
