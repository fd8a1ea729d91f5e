"""The idempotency keys and the arguments that an undo, a probe and a read get."""

from typing import Annotated, Any

import pytest
from langchain_core.tools import InjectedToolArg

from countermand import FrozenModel, ToolRefused, compensable, restorable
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


async def book_seat(row: int, idempotency_key: str) -> Seat:  # noqa: ARG001 - for its undo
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


async def test_undoable_gets_the_key_of_the_call() -> None:
    declare = compensable(undo=lambda _: None, undoable=lambda call: call.key == CALL.step_key)
    declared: Any = declare(book_seat).declaration

    assert await declared.undoable(UNDO, Seat(), Seat())


async def test_only_an_undo_has_a_key_of_its_own() -> None:
    declared: Any = compensable(undo=lambda _: None, probe=lambda call: call.undo_key)(book_seat).declaration

    with pytest.raises(ToolRefused, match=r"only an undo has call\.undo_key"):
        await declared.probe(CALL, Seat())


async def test_an_argument_or_a_field_of_the_result_may_be_named_like_a_key() -> None:
    got: list[object] = []
    declare = compensable(undo=lambda call: got.extend([call.args["key"], call.result.idempotency_key, call.key]))
    declared: Any = declare(book_room).declaration

    await declared.undo(UNDO, Room(), Receipt())

    assert got == ["brass", "echoed", CALL.step_key]


def finish(task: str, user_id: Annotated[str, InjectedToolArg]) -> str:
    return f"{user_id} has finished {task}"


async def test_asking_for_an_injected_argument_points_to_the_principal() -> None:
    declared: Any = compensable(undo=lambda call: call.args["user_id"], refusals=())(finish).declaration

    with pytest.raises(ToolRefused, match=r"has no 'user_id'.*use call\.principal"):
        await declared.undo(UNDO, declared.args(task="milk"), None)


def test_an_injected_argument_names_no_object() -> None:
    with pytest.raises(ToolDeclarationError, match=r"'args\.user_id' is not one of its arguments"):
        restorable(read=lambda _: {}, write=lambda _: None, locks="tasks:{args.user_id}", refusals=())(finish)
