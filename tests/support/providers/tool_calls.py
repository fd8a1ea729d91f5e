"""Calls as the executor makes them, for tests that call a tool's functions directly."""

import uuid

from pydantic import BaseModel

from countermand import Pending, UndoResult
from countermand.saga.model.idempotency_keys import undo_key_of
from countermand.saga.model.types import StepContext
from countermand.tools.call import Call, call_of
from tests.support.keys import step_context


def a_call() -> StepContext:
    """The first attempt at a step of a new saga."""
    saga_id = f"saga-{uuid.uuid4().hex[:12]}"
    return step_context(saga_id)


def as_call(step: StepContext, args: BaseModel, result: object = None) -> Call:
    """What an undo gets. Without a result, the call's response was lost."""
    call = call_of(args, step)
    return call if result is None else call.with_result(result)


def undo_of(call: StepContext) -> StepContext:
    """The first attempt at a step's undo."""
    return call.model_copy(update={"key": undo_key_of(call.step_key), "attempt": 1})


def polling(call: StepContext, pending: Pending) -> StepContext:
    """A poll of a step's pending undo."""
    return undo_of(call).model_copy(update={"undo_reference": pending.reference})


def finished(answer: UndoResult | Pending) -> UndoResult:
    """An undo's answer, which must not be pending."""
    assert isinstance(answer, UndoResult)
    return answer


def again(call: StepContext) -> StepContext:
    """The next attempt."""
    return call.model_copy(update={"attempt": call.attempt + 1})
