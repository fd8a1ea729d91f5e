"""Accounts for the call of a composite tool (``tools/adapters/composite.py``), which is not itself a step."""

from collections.abc import Generator
from contextlib import contextmanager

from countermand.agents.langgraph.calls.task_context import CompositeCall, TaskContext
from countermand.agents.langgraph.internals import is_pause
from countermand.agents.langgraph.table.rows import CallSite
from countermand.agents.langgraph.transaction.transaction import Transaction
from countermand.saga.model.types import JsonObject


@contextmanager
def track_composite_call(
    transaction: Transaction, task: TaskContext, call: CompositeCall, args: JsonObject
) -> Generator[None]:
    """Record that the call has reached its tool, and fail the transaction if that tool raises an error."""
    calls = transaction.calls
    is_only_call = task.only_call == call.tool.name
    if is_only_call:
        # A middleware may repeat a call that has succeeded. Its inner calls must then get their earlier results.
        for earlier in calls.calls_in_superstep(task.position, call.call_id):
            if earlier.position == task.position:
                earlier.unclaim_for_good()

    site = CallSite(task.position, by_model=call.call_id is not None, only_call=is_only_call)
    row = calls.enter(site, call.tool.name, args)
    row.add_id(call.call_id)
    # Only the inner calls count as effects. They send this row to the saga, which may hear nothing after them.
    row.expect_effect()
    row.superseded = True

    task.composite_calls[call.run_id] = call
    try:
        yield
    except BaseException as error:
        # Unless the call is made again, the run must not commit with only a part of its inner calls.
        row.cut_short()
        if isinstance(error, Exception) and not is_pause(error):
            transaction.fail(error)
        raise
    else:
        row.record_reply(has_result=True, refusal="")
        row.superseded = True
    finally:
        row.running = False
        del task.composite_calls[call.run_id]
