"""A line that waits for its provider does not block its batch, also after the swarm has continued as new."""

from countermand.agents.chat.ending import Ending
from countermand.agents.swarm import client as swarms
from countermand.agents.swarm.lines import Line
from countermand.agents.swarm.state import SwarmSettings, status_of
from countermand.operations import Completion, complete
from countermand.testing.servers import until
from tests.support.models.travel import GRAPH, TOOLSET
from tests.support.providers.slow_bank import awaited
from tests.support.sagas.env import SagaEnv

SERVED = TOOLSET


async def test_later_lines_overtake_a_waiting_one(saga_env: SagaEnv) -> None:
    client, batch = saga_env.client, saga_env.task_queue
    calls = ["blind_transfer", *["book_item:room"] * 3]
    lines = [Line(number=no, id=f"l{no}", text=f"{call} commit_transaction") for no, call in enumerate(calls, start=1)]
    settings = SwarmSettings(
        model="stub",
        graph=saga_env.serve(GRAPH),
        concurrency=1,
        lines_per_run=2,
    )
    await swarms.start(client, batch, lines, settings, task_queue=saga_env.task_queue)

    async def only_it_is_left() -> bool:
        status = await swarms.status(client, batch)
        return (status.ended, [*status.waits]) == (3, [f"{batch}/l1"])

    await until(only_it_is_left)
    await complete(
        client, Completion(key=(await awaited(client, f"{batch}/l1")).key, status="done", result={"receipt": 7})
    )

    assert status_of(await swarms.handle_of(client, batch).result()).states == {Ending.COMMITTED: 4}
