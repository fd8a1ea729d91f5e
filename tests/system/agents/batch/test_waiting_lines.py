"""A line that waits for its provider does not block its batch, also after the batch has continued as new."""

from countermand.agents.batch import client as batches
from countermand.agents.batch.lines import BatchLine
from countermand.agents.batch.state import BatchSettings
from countermand.agents.chat.turn_outcome import TurnOutcome
from countermand.operations import StepCompletion, complete
from countermand.testing.servers import until
from tests.support.models.travel import GRAPH
from tests.support.providers.slow_bank import SLOW_BANK, awaited
from tests.support.sagas.env import SagaEnv

SERVED = SLOW_BANK


async def test_later_lines_overtake_a_waiting_one(saga_env: SagaEnv) -> None:
    client, batch = saga_env.client, saga_env.task_queue
    calls = ["blind_transfer", *["book_item:room"] * 3]
    lines = [
        BatchLine(number=no, id=f"l{no}", text=f"{call} commit_transaction") for no, call in enumerate(calls, start=1)
    ]
    settings = BatchSettings(
        model="stub",
        graph=saga_env.serve(GRAPH),
        concurrency=1,
        lines_per_run=2,
    )
    await batches.start(client, batch, lines, settings, task_queue=saga_env.task_queue)

    async def only_it_is_left() -> bool:
        status = await batches.status(client, batch)
        return (status.ended, [*status.waits]) == (3, [f"{batch}/l1"])

    await until(only_it_is_left)
    await complete(
        client, StepCompletion(key=(await awaited(client, f"{batch}/l1")).key, status="done", result={"receipt": 7})
    )

    await batches.handle_of(client, batch).result()
    assert (await batches.status(client, batch)).states == {TurnOutcome.COMMITTED: 4}
