"""What one write costs a run, a chat's turn and a batch's line. Unlike times, these counts are those of any machine.

Timers and the janitor only ever add work, so each count is the lowest of several repetitions. If you have removed work,
lower its budget here and in docs/concepts/performance.md.
"""

import uuid
from collections import Counter
from itertools import pairwise
from typing import Annotated

import pytest
from langchain.agents import create_agent
from langgraph.checkpoint.memory import InMemorySaver
from pydantic import AfterValidator

from countermand import compensable
from countermand.agents.batch import client as batches
from countermand.agents.batch.lines import BatchLine
from countermand.agents.batch.state import BatchSettings
from countermand.saga.model.ids import BATCH, queue_of_batches
from tests.support.own_graphs import Obedient
from tests.support.work import watching_work

pytestmark = pytest.mark.real_temporal

BUDGET = {
    "Temporal requests": (5, 10, 4),
    "workflow activations": (5, 11, 10),
    "activities": (2, 3, 4),
    "checkpointer calls": (15, 9, 2),
    "SQL statements": (24, 62, 61),
    "file syncs": (2, 8, 7),
    "hops between threads": (18, 38, 31),
    "validations of the argument": (3, 3, 3),
}
RUN, TURN, LINE = range(3)
REPETITIONS = 10


@pytest.fixture
def work():
    with watching_work() as seen:
        yield seen


@pytest.fixture
def agent(work):
    """Books what its user says."""

    def validated(what: str) -> str:
        work.append("validations of the argument")
        return what

    async def cancel(_call) -> None:
        work.append("undo")

    @compensable(undo=cancel, refusals=())
    async def book(what: Annotated[str, AfterValidator(validated)]) -> str:
        """Book something."""
        work.append("booking")
        return what

    return create_agent(Obedient(script=()), [book], checkpointer=InMemorySaver())


def assert_within_budget(work, column):
    """Judge the work from each booking to the next."""
    bookings = [place for place, kind in enumerate(work) if kind == "booking"]
    assert len(bookings) == REPETITIONS + 1
    assert "undo" not in work
    repetitions = [Counter(work[start:end]) for start, end in pairwise(bookings)]
    for kind, budgets in BUDGET.items():
        # Far less would mean that the work is no longer seen.
        assert budgets[column] / 2 <= min(counts[kind] for counts in repetitions) <= budgets[column], kind


async def test_a_run(sagas, agent, work):
    wrapped = sagas.wrap(agent)
    client = await sagas.client()
    for number in range(REPETITIONS + 1):
        thread = {"configurable": {"thread_id": uuid.uuid4().hex}}
        result = await wrapped.ainvoke({"messages": [f"book:{number}"]}, thread)
        # Its audit entries follow its answer. This wait counts as one of its requests.
        await client.get_workflow_handle(result.report.id).result()
    assert_within_budget(work, RUN)


async def test_a_turn(sagas, agent, work):
    chat = sagas.chat(sagas.serve(agent, name=f"turns-{uuid.uuid4().hex}"))
    for number in range(REPETITIONS + 1):
        await chat.asay(f"book:{number}")
    assert_within_budget(work, TURN)


async def test_a_line(sagas, agent, work):
    served = sagas.serve(agent, name=f"lines-{uuid.uuid4().hex}")
    client = await sagas.client()
    batch, queue = uuid.uuid4().hex, queue_of_batches(sagas.task_queue)
    lines = [BatchLine(number=number, id=str(number), text=f"book:{number}") for number in range(1, REPETITIONS + 2)]
    # Not with ``run_batch``, which polls.
    await batches.start(client, batch, lines, BatchSettings(graph=served, concurrency=1), task_queue=queue)
    await client.get_workflow_handle(BATCH + batch).result()
    assert_within_budget(work, LINE)
