"""Check by the providers' ledger that a disrupted order ended as the invariants require."""

from contextlib import suppress

from temporalio.client import WorkflowExecutionStatus
from temporalio.service import RPCError

from countermand.saga.history.segments import locate
from countermand.saga.model.reports import SagaState
from countermand.saga.recovery.saga_reader import read_saga
from order_desk.toolset import DEMO
from order_desk.world.control import State
from order_desk.world.ledger import LedgerEntry
from tests.support.keys import is_of_saga, parsed
from tests.support.sagas.planned_orders import EFFECTS
from tests.system.crash.cases import MAIL, SINGLE_ORDER, Disruption, Order, Phase
from tests.system.crash.holding import Held, described
from tests.system.crash.testbed import CrashTestbed

_FINAL = {SagaState.COMMITTED, SagaState.COMPENSATED, SagaState.NEEDS_ATTENTION}


async def end_state(testbed: CrashTestbed, saga_id: str) -> SagaState | None:
    """The final state of a saga; None while it is running."""
    with suppress(RPCError):
        segments = await locate(testbed.client, saga_id)
        if segments and segments.state in _FINAL and not segments.is_running:
            has_ended = not segments.is_settling or segments.state is SagaState.NEEDS_ATTENTION
            return segments.state if has_ended else None
    return None


async def _has_waited(testbed: CrashTestbed, saga_id: str) -> bool:
    """Whether an undo was left to the background, where each attempt follows a timer."""
    segments = await locate(testbed.client, saga_id)
    for run in segments.later if segments else ():
        history = await testbed.client.get_workflow_handle(run.id, run_id=run.run_id).fetch_history()
        if any(event.HasField("timer_started_event_attributes") for event in history.events):
            return True
    return False


async def violations(testbed: CrashTestbed, held: Held, end: SagaState, world: State) -> list[str]:
    """The invariants that an ended order violates."""
    mine = [entry for entry in world.ledger if is_of_saga(entry.key, held.saga_id)]
    active = sorted(effect.kind for effect in world.standing if is_of_saga(effect.key, held.saga_id))
    detail = await read_saga(testbed.client, held.saga_id)
    found: list[str] = []
    if detail.state is not end:
        found.append(f"its state reads {detail.state}, but it ended as {end}")
    if end is SagaState.COMMITTED and active != _ALL_EFFECTS:
        found.append(f"I2: committed, but the active effects are {active}")
    if end is SagaState.COMPENSATED and active:
        found.append(f"I2: compensated, but still in effect: {active}")
    if end is SagaState.NEEDS_ATTENTION:
        left = {residual.key for residual in detail.residuals}
        remains = {_step_key(one) for one in mine} - {_step_key(one) for one in mine if one.direction == "undo"}
        # A saga that is stopped does not continue, and its mail can't be undone. A workflow ignores a cancel by then.
        ignores_it = held.case.plan is Order.PLAN and held.case.disruption is Disruption.CANCEL
        is_expected = held.case.step == MAIL and held.case.disruption in SINGLE_ORDER and not ignores_it
        if not is_expected:
            found.append(f"I10: it needs attention although all faults are removed: {left}, in effect: {active}")
        elif left != remains:
            found.append(f"I2: it reports {left}, but these remain: {remains}")
    is_transient = held.case.phase is Phase.FORWARD and held.case.disruption not in SINGLE_ORDER
    if is_transient and end is not SagaState.COMMITTED:
        found.append(f"I16, I22: {end}, although its faults were transient: {detail.cause}")
    found += _repeated(mine)
    # While an undo waits for its provider to return, those that are declared independent go ahead.
    waited = await _has_waited(testbed, held.saga_id)
    independent = {step.call.step_key for step in detail.steps if waited and DEMO[step.tool].independent_undo}
    found += _out_of_order([entry for entry in mine if _step_key(entry) not in independent])
    if held.case.disruption is Disruption.CANCEL and held.case.phase is not Phase.RECOVERY:
        now = await described(testbed, held.saga_id)
        if now is None or now.status is not WorkflowExecutionStatus.COMPLETED:
            found.append("the workflow of a cancelled saga did not complete")
    return found


_ALL_EFFECTS = sorted(EFFECTS)


def _repeated(entries: list[LedgerEntry]) -> list[str]:
    """I1 and I3: each step takes effect at most once and is undone at most once."""
    seen: set[tuple[str, str]] = set()
    found: list[str] = []
    for entry in entries:
        what = (entry.direction, _step_key(entry))
        if what in seen:
            found.append(f"I1: {entry.operation} took effect twice under {entry.key}")
        seen.add(what)
    return found


def _out_of_order(entries: list[LedgerEntry]) -> list[str]:
    """I3: steps are undone in reverse order."""
    undone = [parsed(entry.key).step_no for entry in entries if entry.direction == "undo"]
    return [] if undone == sorted(undone, reverse=True) else [f"I3: undone in the order {undone}"]


def _step_key(entry: LedgerEntry) -> str:
    """The key of the step that an effect or an undo belongs to."""
    return parsed(entry.key).call_key
