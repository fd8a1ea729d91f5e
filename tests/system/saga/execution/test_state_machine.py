"""Random plans, with random faults in every call and cancels at random moments: every saga ends whole."""

import asyncio
from typing import get_args

from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.providers.faulty_tools import CallFault, CallFaults
from tests.support.sagas.runner import Action, Call, SagaRunner

ALL: list[CallFault] = list(get_args(CallFault))
# No saga can undo a mail that is sent after its timeout, and the provider accepts it.
IN_TIME: list[CallFault] = [fault for fault in ALL if fault != "late"]
WITHOUT_TIMEOUT: list[CallFault] = [fault for fault in IN_TIME if not fault.startswith("hangs")]
PROBE: list[CallFault] = ["none", "lost_before", "refused"]

CONCURRENT = 4
"""Sagas that run at the same time in one example."""

EXAMPLES = 1_250 if settings.get_current_profile_name() == "full" else 3
"""Few by default: the simulation tries such faults at a fraction of the cost."""


def faults(kinds: list[CallFault]) -> st.SearchStrategy[tuple[CallFault, ...]]:
    """The faults of a call's attempts; most calls have none."""
    some = st.lists(st.sampled_from(kinds), min_size=1, max_size=2).map(tuple)
    return st.one_of(st.just(()), st.just(()), some)


def call_faults(forward: list[CallFault]) -> st.SearchStrategy[CallFaults]:
    """The faults of a call, its undo and its probe."""
    return st.builds(CallFaults, forward=faults(forward), undo=faults(IN_TIME), probe=faults(PROBE))


REVERSIBLE = ["hold_stock", "hold_money", "make_cluster", "write_route", "try_stock", "look_up"]
calls: st.SearchStrategy[Call] = st.builds(Call, tool=st.sampled_from(REVERSIBLE), faults=call_faults(ALL))
groups = st.lists(calls, min_size=1, max_size=3).map(tuple)
mails: st.SearchStrategy[Call] = st.builds(
    Call, tool=st.just("send_note_patiently"), faults=call_faults(WITHOUT_TIMEOUT)
)
cancels = st.lists(st.integers(1, 30), max_size=2, unique=True).map(tuple)


@st.composite
def plans(draw: st.DrawFn) -> list[Action]:
    """Groups of steps; a mail, if any, in the last group that has an effect; then a read."""
    actions: list[Action] = [*draw(st.lists(groups, min_size=1, max_size=3))]
    if draw(st.booleans()):
        last = [*draw(st.lists(calls, max_size=2)), draw(mails)]
        actions.append(tuple(draw(st.permutations(last))))
        actions.append(Call(tool="look_up", faults=draw(call_faults(ALL))))
    return actions


Scenario = tuple[list[Action], bool, tuple[int, ...]]
scenarios: st.SearchStrategy[Scenario] = st.tuples(plans(), st.booleans(), cancels)


@settings(max_examples=EXAMPLES)
@given(scripts=st.lists(scenarios, min_size=CONCURRENT, max_size=CONCURRENT))
async def test_every_saga_ends_whole_whatever_happens(runner: SagaRunner, scripts: list[Scenario]) -> None:
    await runner.world.reset()
    runs = [runner.run(*actions, careless=careless, cancel_at=at) for actions, careless, at in scripts]
    for finished in await asyncio.gather(*runs, return_exceptions=True):
        if isinstance(finished, BaseException):
            raise finished
    await runner.replay()
