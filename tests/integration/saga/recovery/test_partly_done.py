"""A recovery knows from the history that a call was only partly done."""

from collections import defaultdict

import pytest
from temporalio import activity
from temporalio.client import WorkflowFailureError

from countermand import (
    Call,
    Countermand,
    PartlyDone,
    SagaRolledBack,
    SagaState,
    StepContext,
    Toolset,
    UndoResult,
    compensable,
    irreversible,
)
from countermand.saga.history.extract import recorded_steps
from countermand.saga.history.segments import locate
from countermand.saga.ledger.handover import Handover, RecoveryTrigger
from countermand.saga.recovery.send import start_segment
from countermand.saga.recovery.terminated_saga import recover
from tests.support.declarations import RAISES
from tests.support.plans import PlannedStep
from tests.support.sagas.env import SagaEnv
from tests.support.sagas.segments import newest_segment, rolled_back

BOOKED = defaultdict[str, set[str]](set)


async def terminate_once(call: Call) -> None:
    if activity.info().workflow_id == call.step.saga_id:
        await activity.client().get_workflow_handle(call.step.saga_id).terminate()


@compensable(undo=terminate_once)
def open_trip() -> None:
    """Its undo terminates the saga's own workflow."""


def cancel_part(call: Call[dict[str, str]]) -> None:
    BOOKED[call.step.saga_id].discard(call.result["booked"])


@compensable(undo=cancel_part, **RAISES)
def book_trip(call: StepContext, padding: int) -> dict[str, str]:
    BOOKED[call.saga_id] |= {"flight", "hotel"}
    raise PartlyDone("no answer", result={"booked": "flight", "terms": "x " * padding}) from TimeoutError()


@irreversible(probe=lambda _: "sent", approval="never", refusals=())
def send_invitations() -> str:
    raise PartlyDone("the second address is wrong")


SERVED = Toolset(open_trip, book_trip, send_invitations)


@pytest.mark.parametrize("padding", [0, 70_000], ids=["small", "too large to carry"])
async def test_the_rest_of_a_call_stays_in_doubt(saga_env: SagaEnv, padding: int) -> None:
    trip = PlannedStep(tool="book_trip", args={"padding": padding})
    plan = await saga_env.start_plan(PlannedStep(tool="open_trip"), trip)
    with pytest.raises(WorkflowFailureError):
        await plan.result()

    assert await recover(saga_env.client, plan.id)

    report = await rolled_back(saga_env.client, plan.id)
    assert (report.state, BOOKED[plan.id]) == (SagaState.NEEDS_ATTENTION, {"hotel"})


def test_a_step_whose_known_part_was_all_of_its_effect_is_reported_as_undone(sagas: Countermand) -> None:
    shipments: set[str] = set()

    def cancel(call: Call) -> UndoResult:
        is_there = call.key in shipments
        shipments.discard(call.key)
        return UndoResult(effective=is_there)

    @compensable(undo=cancel, probe=lambda call: call.key in shipments, probe_by="key", lands_within=0, refusals=())
    def ship(step: StepContext) -> str:
        shipments.add(step.key)
        raise PartlyDone("no stock was assigned", result=step.key) from TimeoutError()

    with pytest.raises(SagaRolledBack) as raised, sagas.transaction():
        ship()

    reports = [raised.value.report, sagas.report(raised.value.report.id)]
    assert (shipments, [report.steps[0].compensation for report in reports]) == (set(), ["done", "done"])


async def test_a_probe_does_not_make_a_part_pass_for_the_whole(saga_env: SagaEnv) -> None:
    saga_id = (await saga_env.run_plan(PlannedStep(tool="send_invitations"))).id
    # Nothing follows the call that could hold the workflow until it is terminated, so the test starts the recovery.
    own = await saga_env.client.get_workflow_handle(saga_id).fetch_history()
    steps = await recorded_steps(own.events, saga_env.client.data_converter)
    await (await newest_segment(saga_env.client, saga_id)).terminate()
    segments = await locate(saga_env.client, saga_id)
    assert segments is not None
    why = RecoveryTrigger(closed_as="terminated", found=SagaState.OPEN)
    await start_segment(saga_env.client, segments, Handover(saga_id=saga_id, why=why, steps=tuple(steps)))

    report = await rolled_back(saga_env.client, saga_id)

    assert report.state is SagaState.NEEDS_ATTENTION
