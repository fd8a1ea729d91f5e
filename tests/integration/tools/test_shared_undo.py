"""One compensation shared by several tools: annotated with base classes, called with each tool's arguments."""

import pytest
from pydantic import BaseModel

from countermand import PlannedStep, SagaState, ToolRefused
from countermand.saga.model.tool_options import Guarantees
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import FrozenModel, ProbeAnswer, ProbeResult, StepContext, UndoResult
from countermand.tools import ToolDeclarationError
from countermand.tools.callbacks import Function
from countermand.tools.decorators import compensable, read_only
from tests.support.sagas.env import DemoEnv

UNDONE: dict[str, object] = {}
"""The compensation's arguments, by step key."""


class Hang(FrozenModel):
    picture: str


class Paint(FrozenModel):
    wall: str


class Done(FrozenModel):
    what: str


async def undo_any(call: StepContext, args: BaseModel, result: BaseModel | None) -> UndoResult:
    UNDONE[call.step_key] = (args, result)
    return UndoResult(effective=True)


async def always_unknown(_call: StepContext, _args: BaseModel) -> ProbeResult[Done]:
    return ProbeResult(ProbeAnswer.UNKNOWN)


@compensable(
    undo=undo_any,
    probe=always_unknown,
    guarantees=Guarantees(idempotent=True, rejects_late_calls=True),
    cost="free",
)
async def hang_picture(_call: StepContext, args: Hang) -> Done:
    return Done(what=args.picture)


@compensable(
    undo=undo_any,
    probe=always_unknown,
    guarantees=Guarantees(idempotent=True, rejects_late_calls=True),
    cost="free",
)
async def paint_wall(_call: StepContext, args: Paint) -> Done:
    return Done(what=args.wall)


@read_only
async def look_around(_call: StepContext, _args: Paint) -> Done:
    raise ToolRefused("it is dark")


SERVED = Toolset(hang_picture, paint_wall, look_around)


async def test_each_step_is_undone_with_its_own_arguments_and_result(saga_env: DemoEnv) -> None:
    report = await saga_env.run_plan(
        PlannedStep(tool="hang_picture", args={"picture": "Mona"}),
        PlannedStep(tool="paint_wall", args={"wall": "north"}),
        PlannedStep(tool="look_around", args={"wall": "north"}),
    )

    assert report.state is SagaState.COMPENSATED
    assert [UNDONE[step.key] for step in report.steps[:2]] == [
        (Hang(picture="Mona"), Done(what="Mona")),
        (Paint(wall="north"), Done(what="north")),
    ]


async def undo_painting(_call: StepContext, _args: Paint, _result: Done | None) -> UndoResult:
    return UndoResult(effective=True)


async def undo_known_result(_call: StepContext, _args: BaseModel, _result: BaseModel) -> UndoResult:
    return UndoResult(effective=True)


@pytest.mark.parametrize(
    ("compensation", "error"),
    [
        (undo_painting, "its undo takes args: Paint, but the tool's arguments are Hang"),
        (undo_known_result, "needs an undo by key"),
    ],
    ids=lambda given: getattr(given, "__name__", ""),
)
def test_a_compensation_with_incompatible_parameters_is_rejected(compensation: Function, error: str) -> None:
    async def hang_it(_call: StepContext, args: Hang) -> Done:
        return Done(what=args.picture)

    declare = compensable(undo=compensation, guarantees=Guarantees(idempotent=True, rejects_late_calls=True))
    with pytest.raises(ToolDeclarationError, match=error):
        declare(hang_it)
