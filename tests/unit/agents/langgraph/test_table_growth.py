"""The table of calls does no more for a saga's last step than for its first ones."""

import cProfile
from types import CodeType

from countermand.agents.langgraph.table.rows import CallSite
from countermand.agents.langgraph.table.run_state import RunState
from countermand.agents.langgraph.task_positions import PositionSegment


def make_step(state: RunState, number: int) -> None:
    position = (PositionSegment("graph", number, "book[]"),)
    state.calls.task_started(position)
    record = state.calls.enter(CallSite(position), "book", {"city": f"city-{number}"})
    assert state.calls.may_repeat(record, is_strict=True) is None
    with state.sending() as delta:
        assert record.identity in delta.changes
    record.record_reply(has_result=True, refusal="")
    record.running = False
    state.calls.task_returned(position)


def python_calls_of_step(number: int) -> int:
    state = RunState()
    for earlier in range(number):
        make_step(state, earlier)
    with cProfile.Profile() as profile:
        make_step(state, number)
    return sum(entry.callcount for entry in profile.getstats() if isinstance(entry.code, CodeType))


def test_a_step_calls_no_python_function_for_each_earlier_step() -> None:
    assert python_calls_of_step(499) < python_calls_of_step(10) + 100
