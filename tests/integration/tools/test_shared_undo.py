"""One compensation shared by several tools: annotated with base classes, called with each tool's arguments."""

import pytest
from pydantic import BaseModel

from countermand import Call, SagaState, ToolRefused
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import FrozenModel, UndoResult
from countermand.tools import ToolDeclarationError
from countermand.tools.decorators import compensable, read_only
from tests.support.declarations import RAISES
from tests.support.plans import PlannedStep
from tests.support.sagas.env import DemoEnv

UNDONE: dict[str, object] = {}
"""The compensation's arguments, by step key."""


class Done(FrozenModel):
    what: str


async def undo_any(call: Call[BaseModel]) -> UndoResult:
    UNDONE[call.key] = (call.args, call.result)
    return UndoResult(effective=True)


@compensable(undo=undo_any, price="free", **RAISES)
async def hang_picture(picture: str) -> Done:
    return Done(what=picture)


@compensable(undo=undo_any, price="free", **RAISES)
async def paint_wall(wall: str) -> Done:
    return Done(what=wall)


@read_only
async def look_around(wall: str) -> Done:  # noqa: ARG001 - part of the schema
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
        ({"picture": "Mona"}, Done(what="Mona")),
        ({"wall": "north"}, Done(what="north")),
    ]


def test_an_undo_by_key_is_rejected_if_its_tool_gets_no_key() -> None:
    async def hang_it(picture: str) -> Done:
        return Done(what=picture)

    declare = compensable(undo=undo_any, undo_by="fenced_key", idempotent=True)
    with pytest.raises(ToolDeclarationError, match="a key that the tool never gets"):
        declare(hang_it)
