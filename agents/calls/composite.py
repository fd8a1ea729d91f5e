"""Accounts for the call of a composite tool (``tools/adapters/composite.py``), which is no step of its own."""

from collections.abc import Generator
from contextlib import contextmanager

from countermand.agents.calls.entries import CallSite
from countermand.agents.calls.langgraph_internals import is_pause
from countermand.agents.calls.task import CompositeCall, Task
from countermand.agents.calls.transaction import Transaction
from countermand.saga.model.types import JsonObject


@contextmanager
def track_composite_call(
    transaction: Transaction, task: Task, call: CompositeCall, args: JsonObject
) -> Generator[None]:
    """Record that the call has reached its tool, and fail the transaction if that tool raises an error."""
    memo = transaction.memo
    is_only_call = task.only_call == call.tool.name
    if is_only_call:
        # A middleware may repeat a call that has succeeded. Its inner calls must then get their earlier results.
        for earlier in memo.calls_in_superstep(task.position, call.call_id):
            if earlier.position == task.position:
                earlier.abandon()

    site = CallSite(task.position, by_model=call.call_id is not None, only_call=is_only_call)
    entry = memo.enter(site, call.tool.name, args)
    entry.add_id(call.call_id)
    # Only the inner calls count as effects. They send this entry to the saga, which may hear nothing after them.
    entry.expect_effect()
    entry.supersede()

    task.composite_calls[call.run_id] = call
    try:
        yield
    except BaseException as error:
        # Unless the call is made again, the run must not commit with only a part of its inner calls.
        entry.cut_short()
        if isinstance(error, Exception) and not is_pause(error):
            transaction.fail(error)
        raise
    else:
        entry.answer(has_result=True, refusal="")
        entry.supersede()
    finally:
        entry.finish()
        del task.composite_calls[call.run_id]
