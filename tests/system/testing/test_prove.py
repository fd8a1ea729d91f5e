"""``prove_rollback`` passes a plan that rolls back at every step, and finds a planted leak."""

import dataclasses
from itertools import count

import pytest

from countermand import Plan, PlannedStep
from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import Frozen, ProbeAnswer, Probed, StepContext, Undone
from countermand.testing import Moment, prove_rollback
from countermand.tools.decorator import compensable
from countermand.tools.options import Guarantees
from order_desk.inventory import Reservation, ReserveStock, reserve_stock
from order_desk.testing import DemoEnv

QUOTE = PlannedStep(
    tool="quote_order",
    args={"plan": "small", "region": "eu-west", "email": "ada@example.com", "hostname": "ada.example.dev"},
)
FROM_QUOTE: dict[str, tuple[int, str] | list[tuple[int, str]]] = {"quote_id": (1, "quote_id")}


async def _forget(call: StepContext, args: ReserveStock, result: object) -> Undone:
    return Undone(effective=True, detail=f"{call.key}: {args.quote_id} {result}")


async def _reserve(call: StepContext, args: ReserveStock) -> Reservation:
    return await reserve_stock.declaration.forward(call, args)


LEAKY = dataclasses.replace(
    reserve_stock.declaration,
    name="leaky_reserve",
    forward=_reserve,
    undo=_forget,
    probe=None,
    undo_name="leaky_release",
    list_effects=None,
)


async def test_a_plan_that_rolls_back_passes_at_every_step(saga_env: DemoEnv) -> None:
    hold = PlannedStep(tool="reserve_stock", results=FROM_QUOTE)
    pay = PlannedStep(tool="authorize_payment", results=FROM_QUOTE)

    points = await prove_rollback(
        saga_env, Plan(steps=(QUOTE, hold, pay)), stage=saga_env.world.reset, snapshot=saga_env.world.snapshot
    )

    assert [(point.step_no, point.moment) for point in points] == [(no, moment) for no in (2, 3) for moment in Moment]


async def test_an_undo_that_reports_success_without_effect_is_found(saga_env: DemoEnv) -> None:
    plan = Plan(steps=(QUOTE, PlannedStep(tool="leaky_reserve", results=FROM_QUOTE)))

    with pytest.raises(AssertionError) as leaks:
        await prove_rollback(saga_env, plan, stage=saga_env.world.reset, snapshot=saga_env.world.snapshot)

    lines = str(leaks.value).splitlines()[1:]
    assert [line.partition(":")[0] for line in lines] == [
        f"step 2 (leaky_reserve), {moment}" for moment in (Moment.AFTER, Moment.CANCEL, Moment.KILL)
    ]
    assert "reservation" in lines[0]


async def test_a_plan_that_does_not_commit_without_a_fault_is_an_error(saga_env: DemoEnv) -> None:
    pay = PlannedStep(tool="authorize_payment", args={"card_token": "tok_decline"}, results=FROM_QUOTE)

    with pytest.raises(AssertionError, match="without a fault, the saga must commit, but it is compensated"):
        await prove_rollback(
            saga_env, Plan(steps=(QUOTE, pay)), stage=saga_env.world.reset, snapshot=saga_env.world.snapshot
        )


class TakeSeat(Frozen):
    """Take the only seat."""


class Seat(Frozen):
    """The seat that was taken."""


SEATS: set[str] = set()


async def leave_seat(call: StepContext, _args: TakeSeat, _result: Seat | None) -> Undone:
    """Leave the seat."""
    left = call.step_key in SEATS
    SEATS.discard(call.step_key)
    return Undone(effective=left)


async def find_seat(call: StepContext, _args: TakeSeat) -> Probed[Seat]:
    return Probed(ProbeAnswer.LANDED, Seat()) if call.step_key in SEATS else Probed(ProbeAnswer.NOT_LANDED)


@compensable(
    undo=leave_seat,
    probe=find_seat,
    guarantees=Guarantees(idempotent=True, rejects_late_calls=True),
    cost="free",
)
async def claim_seat(call: StepContext, _args: TakeSeat) -> Seat:
    """Take the only seat."""
    if SEATS - {call.key}:
        raise ToolRefused("the seat is taken")
    SEATS.add(call.key)
    return Seat()


SERVED = Toolset(LEAKY, claim_seat)


async def test_a_fault_that_no_run_reaches_is_an_error(saga_env: DemoEnv) -> None:
    plan = Plan(steps=(PlannedStep(tool="claim_seat"),))

    async def free_the_seat() -> None:
        SEATS.clear()

    # The first run takes the seat for good, and all others are refused.
    with pytest.raises(AssertionError, match=r"after its effect: not reached \(claim_seat: the seat is taken\)"):
        await prove_rollback(saga_env, plan, stage=saga_env.world.reset, snapshot=saga_env.world.snapshot)
    assert len(await prove_rollback(saga_env, plan, stage=free_the_seat, snapshot=saga_env.world.snapshot)) == len(
        Moment
    )


async def test_a_difference_in_a_custom_downstream_is_reported_by_name(saga_env: DemoEnv) -> None:
    plan = Plan(steps=(QUOTE, PlannedStep(tool="reserve_stock", results=FROM_QUOTE)))
    numbers = count(1)

    async def changing() -> dict[str, object]:
        return {"shelf A": "books", "shelf B": next(numbers)}

    with pytest.raises(AssertionError) as leaks:
        await prove_rollback(saga_env, plan, snapshot=changing, stage=saga_env.world.reset)

    assert str(leaks.value).splitlines()[1].endswith("the saga is compensated; shelf B was 3, is 4")
