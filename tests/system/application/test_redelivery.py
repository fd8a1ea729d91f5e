"""Events that are delivered several times, to processes that are killed at random, have their effects once."""

import asyncio
import json
import os
import random
import sys
from collections import Counter, defaultdict
from dataclasses import dataclass
from pathlib import Path

from temporalio.client import Client

from countermand import Countermand, SagaState
from countermand.operations import settled
from countermand.settings import Settings
from tests.support.own_graphs import settings_for
from tests.system.application import webhook_app


@dataclass
class Server:
    """One process of the application, which is started again after each kill."""

    settings: Settings
    answers: dict[str, list[tuple[str, str]]]

    async def serve(self, events: list[tuple[str, str]], *, answers: int) -> int:
        """Take events, four at a time, and die after some ``answers``. Returns how many were under way then."""
        pipe, command = asyncio.subprocess.PIPE, (sys.executable, "-m", webhook_app.__name__)
        environment, root = os.environ | self.settings.environment, Path(__file__).parents[3]
        process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe, env=environment, cwd=root)
        assert process.stdin
        assert process.stdout
        under_way = 0
        try:
            assert await process.stdout.readline() == b"ready\n"
            for _ in range(answers):
                while events and under_way < 4:
                    process.stdin.write(json.dumps(events.pop()).encode() + b"\n")
                    under_way += 1
                if not under_way:
                    break
                key, saga_id, state = json.loads(await process.stdout.readline())
                self.answers[key].append((saga_id, state))
                under_way -= 1
        finally:
            process.kill()
            await process.communicate()
        return under_way


async def test_each_request_has_its_effects_once(temporal_local: Client, tmp_path: Path, full: bool) -> None:
    chance, settings = random.Random(54), settings_for(temporal_local, tmp_path)  # noqa: S311 - a fixed sequence
    texts = {f"event-{no}": f"make:{tmp_path}/{no}a make:{tmp_path}/{no}b" for no in range(200 if full else 12)}
    # The deliveries of an event are close together, so that they meet in different processes.
    placed = [(no + 3 * chance.random(), event) for no, event in enumerate(texts.items()) for _ in range(no % 5 + 1)]
    events, answers = [event for _, event in sorted(placed)], defaultdict[str, list[tuple[str, str]]](list)
    seen = Counter(deliveries=len(events))

    async def keep_serving() -> None:
        while events:
            cut_off = await Server(settings, answers).serve(events, answers=chance.randint(2, 24 if full else 8))
            seen.update(kills=cut_off > 0, cut_off=cut_off)

    async with Countermand(webhook_app.make, name="webhook", settings=settings) as survivor:
        await asyncio.gather(*(keep_serving() for _ in range(3)))
        client, committed = await survivor.client(), Counter[str]()
        sagas = [run.id async for run in client.list_workflows(f"TaskQueue = '{survivor.task_queue}'")]
        for saga_id in (saga_id for saga_id in sagas if saga_id.startswith("request/")):
            await client.get_workflow_handle(saga_id).result()
            report = await settled(client, await survivor.areport(saga_id))
            assert report.state in {SagaState.COMMITTED, SagaState.COMPENSATED}
            seen[report.state] += 1
            committed[saga_id] = report.state is SagaState.COMMITTED

    made = await asyncio.to_thread(lambda: sorted(path.name.partition(".")[0] for path in tmp_path.glob("*.made")))
    for no, key in enumerate(texts):
        effects = [name for name in made if name[:-1] == str(no)]
        assert effects in ([], [f"{no}a", f"{no}b"]), key
        assert [state for saga_id, state in answers[key] if not saga_id] == []
        told = {saga_id for saga_id, state in answers[key] if state == "committed"}
        assert len(told) <= len(effects) / 2, key
        assert all(committed[saga_id] == (state == "committed") for saga_id, state in answers[key]), key
    assert seen["committed"] == len(made) / 2
    assert seen["kills"]
    print(seen)  # noqa: T201 - the figures in the guide
