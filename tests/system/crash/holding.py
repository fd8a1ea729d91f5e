"""Hold an order at a point of a step: the provider does not respond, and Temporal lists the call as pending."""

from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from random import Random

from temporalio.api.enums.v1 import PendingActivityState
from temporalio.client import WorkflowExecutionDescription, WorkflowExecutionStatus
from temporalio.service import RPCError, RPCStatusCode

from countermand import SagaReport
from countermand.agents.chat.served_graph import ServedGraph
from countermand.agents.chat.serving.graph_state import describe_graph
from countermand.agents.chat.turn_io import TurnInput
from countermand.agents.chat.workflows.graph_turn import GraphTurn
from countermand.saga.history.segments import locate
from countermand.saga.workflows.user_workflow import STATUS
from countermand.testing.servers import DEADLINE, until
from order_desk.agents import desk
from order_desk.toolset import DEMO, ORDER_DESK
from order_desk.world.faults import Fault
from tests.support.keys import key_pattern
from tests.support.plans import Plan, PlannedSaga
from tests.support.sagas.planned_orders import order_plan
from tests.system.crash.cases import CAPTURE, MAIL, Case, Disruption, Moment, Order, Phase
from tests.system.crash.testbed import CrashTestbed

DESK = describe_graph(desk, ORDER_DESK.graph_name, timedelta(seconds=30), DEMO)
"""The demo's four agents, which the worker serves as the graph of its toolset."""

TIME_OUT = timedelta(seconds=4)
"""The run timeout of cases that test it; less than the HTTP timeout of the worker's client."""

_STATES = {
    Moment.BEFORE: PendingActivityState.PENDING_ACTIVITY_STATE_STARTED,
    Moment.AFTER: PendingActivityState.PENDING_ACTIVITY_STATE_STARTED,
    Moment.BETWEEN: PendingActivityState.PENDING_ACTIVITY_STATE_SCHEDULED,
}

_ARRIVE_S, _RECOVER_S = 4.0, 15.0
"""Seconds within which a whole batch must be held. The first order is held for only 5, its client's timeout."""

_SLOW_S = (5.5, 7.0)
"""Seconds that a slow call takes: it takes effect after its caller's timeout of 5 seconds."""


class NotHeld(Exception):
    """The order was not held when it was disrupted: the case does not count and runs again."""


@dataclass
class Held:
    """The order of a case. A slow call may land until ``late`` seconds after ``disrupted_at``."""

    case: Case
    seed: int
    saga_id: str
    draw: Random = field(repr=False)
    fault: Fault | None = None
    late: float = 0.0
    disrupted_at: float = 0.0
    recovery_id: str = ""

    @property
    def workflow_id(self) -> str:
        """The workflow that is held."""
        return self.recovery_id or self.saga_id


async def begin(testbed: CrashTestbed, held: Held) -> None:
    """Set the faults of a case and start its order."""
    case = held.case
    if case.phase is Phase.UNDO:
        fails = MAIL if case.step == CAPTURE else CAPTURE
        operation = "mail.send" if fails == MAIL else "payments.capture"
        await testbed.world.fault(operation, "decline", key=key_pattern(held.saga_id, fails))
    if case.phase is Phase.RECOVERY:
        effect = "after" if case.step == CAPTURE else "before"
        capture_key = key_pattern(held.saga_id, CAPTURE)
        held.fault = await testbed.world.fault("payments.capture", "hang", key=capture_key, effect=effect)
    else:
        held.fault = await _hold(testbed, held)
    await start_order(testbed, held)


async def start_order(testbed: CrashTestbed, held: Held, *, graph: ServedGraph = DESK, model: str = "stub") -> None:
    """Start the order of a case."""
    case, hostname = held.case, f"{held.saga_id}.example.dev"
    text = f"a medium environment in eu-west for ada@example.com at {hostname}, two load balancers"
    turn = TurnInput(text=text, model=model, graph=graph, session=held.saga_id, confirmed=True)
    given = Plan(steps=order_plan(hostname)) if case.plan is Order.PLAN else turn
    await testbed.client.start_workflow(
        PlannedSaga.__name__ if case.plan is Order.PLAN else GraphTurn.__name__,
        given,
        id=held.saga_id,
        task_queue=testbed.task_queue,
        run_timeout=TIME_OUT if case.disruption is Disruption.TIME_OUT else None,
    )


async def wait_held(testbed: CrashTestbed, batch: list[Held]) -> None:
    """Wait until the orders of a batch, all in the same phase, are held. Some may be late."""
    await _all_fired(testbed, batch, within=_ARRIVE_S if len(batch) > 1 else DEADLINE)
    if batch[0].case.phase is not Phase.RECOVERY:
        return
    for held in batch:
        held.fault = await _hold(testbed, held)
        segments = await locate(testbed.client, held.saga_id)
        assert segments is not None
        held.recovery_id = str(segments.next_id)
        await testbed.client.get_workflow_handle(held.saga_id).terminate("crash test: to be recovered")
    await _all_fired(testbed, batch, within=_RECOVER_S if len(batch) > 1 else DEADLINE)


async def check_held(testbed: CrashTestbed, held: Held) -> None:
    """Check that the order is held: its fault fired, and Temporal lists its call as pending.

    Raises:
        NotHeld: The order is not held.
    """

    async def is_held() -> bool:
        now = await described(testbed, held.workflow_id)
        pending = {} if now is None else {one.activity_id: one.state for one in now.raw_description.pending_activities}
        if (held.case.phase, held.case.moment) == (Phase.FORWARD, Moment.BETWEEN):
            # The saga itself waits between two attempts at a call.
            report = await testbed.client.get_workflow_handle(held.saga_id).query(STATUS, result_type=SagaReport)
            return not pending and any(step.step_no == held.case.step for step in report.pending)
        return pending.get(held.case.activity) == _STATES[held.case.moment]

    if held.fault is None or not await testbed.world.fired(held.fault):
        raise NotHeld(f"{held.case.name}: did not reach its point")
    try:
        # The fault may fire before Temporal has recorded the state of the attempt.
        await until(is_held, within=timedelta(seconds=1))
    except AssertionError as error:
        raise NotHeld(f"{held.case.name}: no longer held") from error


async def described(testbed: CrashTestbed, workflow_id: str) -> WorkflowExecutionDescription | None:
    """A workflow's newest run, or None if there is none."""
    try:
        return await testbed.client.get_workflow_handle(workflow_id).describe()
    except RPCError as error:
        if error.status is RPCStatusCode.NOT_FOUND:
            return None
        raise


def runs(execution: WorkflowExecutionDescription | None) -> bool:
    """Whether a workflow is running."""
    return execution is not None and execution.status is WorkflowExecutionStatus.RUNNING


async def _hold(testbed: CrashTestbed, held: Held) -> Fault:
    case = held.case
    key = key_pattern(held.saga_id, case.step, undo=case.phase is not Phase.FORWARD)
    if case.moment is Moment.BETWEEN:
        return await testbed.world.fault(case.operation, "http_429", key=key, retry_after_s=6)
    if held.draw.random() < 1 / 3:
        held.late = held.draw.uniform(*_SLOW_S)
        return await testbed.world.fault(case.operation, "slow", key=key, effect=case.moment, delay_s=held.late)
    return await testbed.world.fault(case.operation, "hang", key=key, effect=case.moment)


async def _all_fired(testbed: CrashTestbed, batch: list[Held], *, within: float) -> None:
    async def fired() -> bool:
        fired_ids = {fault.id for fault in await testbed.world.faults() if fault.fired}
        return all(held.fault is not None and held.fault.id in fired_ids for held in batch)

    # ``check_held`` rejects orders that are late; they run again.
    with suppress(AssertionError):
        await until(fired, within=timedelta(seconds=within))
