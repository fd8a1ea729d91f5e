# pyright: reportUnknownLambdaType=false, reportUnknownArgumentType=false
"""The names by which an undo, a probe and a read ask for idempotency keys."""

# ruff: noqa: ARG005, PLW0108 - an undo asks for its values by the names of its parameters

from collections.abc import Callable
from typing import Annotated, Any

import pytest
from langchain_core.tools import InjectedToolArg, tool

from countermand import FrozenModel, compensable, restorable
from countermand.saga.model.idempotency_keys import undo_key_of
from countermand.tools import ToolDeclarationError
from tests.support.keys import step_context

CALL = step_context("trip")
UNDO = CALL.model_copy(update={"key": undo_key_of(CALL.step_key)})


class Seat(FrozenModel):
    row: int = 1


class Room(FrozenModel):
    key: str = "brass"
    original_key: str = "iron"


class Receipt(FrozenModel):
    idempotency_key: str = "echoed"


async def book_seat(row: int) -> Seat:
    return Seat(row=row)


async def book_room(key: str, original_key: str) -> Receipt:  # noqa: ARG001 - for its undo
    return Receipt()


async def test_an_undo_gets_both_keys_and_a_probe_that_of_the_call() -> None:
    got: list[object] = []
    declare = compensable(
        undo=lambda call: got.append((call.key, call.undo_key)), probe=lambda call: got.append(call.key), probe_by="key"
    )
    declared: Any = declare(book_seat).declaration

    await declared.undo(UNDO, Seat(), None)
    await declared.probe(CALL, Seat())

    assert got == [(CALL.step_key, UNDO.key), CALL.step_key]


async def test_a_read_gets_the_key_of_the_call() -> None:
    declare = compensable(undo=lambda _: None, read=lambda call: {"made_by": call.key})
    declared: Any = declare(book_seat).declaration

    snapshot = await declared.tracking.after(CALL, Seat(), Seat())

    assert snapshot.after == {"made_by": CALL.step_key}


@pytest.mark.parametrize("role", ["undo", "probe"])
@pytest.mark.parametrize(
    "function",
    [lambda key: None, lambda idempotency_key: None, lambda original_key: None, lambda row, key=None: None],
)
def test_a_name_that_does_not_say_whose_key_it_is_is_rejected(role: str, function: Callable[..., None]) -> None:
    functions: dict[str, Any] = {"undo": lambda: None, role: function}

    with pytest.raises(ToolDeclarationError, match=f"its {role} asks for .*'call_key' for .* call .*'undo_key' for"):
        compensable(**functions)(book_seat)


def test_the_key_of_the_undo_alone_identifies_no_call() -> None:
    with pytest.raises(ToolDeclarationError, match="add the parameter 'call_key'"):
        compensable(undo=lambda _: None)(book_seat)


async def test_an_argument_or_a_field_of_the_result_may_have_such_a_name() -> None:
    got: list[object] = []
    declared: Any = compensable(undo=lambda call: got.extend([call.args["key"], call.args["idempotency_key"]]))(
        book_room
    ).declaration

    await declared.undo(UNDO, Room(), Receipt())

    assert got == ["brass", "echoed"]


@pytest.mark.parametrize(
    ("forward", "args", "result", "original"),
    [(book_seat, Seat(), Seat(), CALL.step_key), (book_room, Room(), Receipt(), "iron")],
)
async def test_a_tool_keeps_the_names_of_its_provider(
    forward: Callable[..., Any], args: FrozenModel, result: FrozenModel, original: str
) -> None:
    got: list[str] = []

    @tool
    def release(call_key: str, original_key: str, idempotency_key: str) -> None:
        """Release a booking."""
        got.extend([call_key, original_key, idempotency_key])

    declared: Any = compensable(undo=release)(forward).declaration
    await declared.undo(UNDO, args, result)

    assert got == [CALL.step_key, original, UNDO.key]


def finish(task: str, user_id: Annotated[str, InjectedToolArg]) -> str:
    return f"{user_id} has finished {task}"


@pytest.mark.parametrize(
    "declare",
    [
        compensable(undo=lambda _: None),
        compensable(undo=lambda _: None),
        restorable(read=lambda _: {}, write=lambda _: None, locks="task:{args.task}:user_id:{args.user_id}"),
    ],
)
def test_asking_for_an_injected_argument_points_to_the_principal(declare: Callable[..., object]) -> None:
    with pytest.raises(ToolDeclarationError, match=r"asks for 'user_id', which is injected.*take 'principal'"):
        declare(finish)
