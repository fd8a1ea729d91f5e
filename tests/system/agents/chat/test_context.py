"""Workers share conversations through Redis, and lose nothing without it."""

from collections.abc import Generator
from dataclasses import replace
from itertools import cycle
from pathlib import Path

import pytest
from redis.asyncio import Redis
from temporalio.client import Client

from countermand import SagaState
from countermand.agents.chat.session_state import MAX_TEXT
from countermand.agents.chat.store import STEP, TEXT
from countermand.agents.chat.turn_io import TurnResult
from countermand.agents.messages import MAX_CONVERSATION_BYTES
from countermand.cache.connection import ConnectionOptions
from countermand.cache.session_feed import BEGINNING
from countermand.cache.values import FeedEvent
from order_desk.testing import WorldUnderTest
from tests.support.contexts import settled_context
from tests.support.models.desks import PARTIAL_ORDERS
from tests.support.sagas.env import Talk
from tests.support.sagas.planned_orders import EFFECTS, active_kinds
from tests.support.servers.redis_servers import RedisServer, valkey_program
from tests.support.servers.shared_cache import worker

ORDER = "a medium environment in eu-west for ada@example.com at ada.example.dev, two load balancers"
TALK = [
    "hello", "what can you do?", "I need an environment", "a medium one", "in eu-west", "for ada@example.com",
    "not small, medium", "at ada.example.dev", "two load balancers", "make it large", "no, medium", "in eu-north",
    "no, in eu-west", "hello?", "not yet", "for ada@example.com", "at ada.example.dev", ORDER, "yes", "thanks, hello",
]  # fmt: skip


@pytest.fixture
def valkey(tmp_path: Path) -> Generator[RedisServer]:
    with RedisServer(valkey_program(), tmp_path) as server:
        yield server


def without_ids(result: TurnResult) -> tuple[str, SagaState, list[str]]:
    """A turn's answer without its ids, which differ in every run."""
    words = [word for word in result.text.split() if not word.startswith(("clu_", "lb_", "pay_"))]
    return " ".join(words), result.saga.state, [step.tool for step in result.saga.steps]


async def test_a_turn_reads_the_context_that_the_previous_turn_cached(
    temporal_local: Client, world: WorldUnderTest, valkey: RedisServer
) -> None:
    async with worker(temporal_local, world, valkey.url, "shared-one") as one:
        talk = one.env.chat(model="stub:cashier", graph=PARTIAL_ORDERS)
        await talk.say(ORDER)
        one.cache.hits.clear()
        placed = await talk.say("yes")

    assert placed.saga.state is SagaState.COMMITTED
    assert set(one.cache.hits) == {True}


async def test_a_worker_reads_the_context_that_another_worker_cached(
    temporal_local: Client, world: WorldUnderTest, valkey: RedisServer
) -> None:
    queue = "shared-two"
    async with worker(temporal_local, world, valkey.url, queue) as first:
        talk = first.env.chat(model="stub:cashier", graph=PARTIAL_ORDERS)
        await talk.say(ORDER)
    async with worker(temporal_local, world, valkey.url, queue) as second:
        second.env.serve(PARTIAL_ORDERS)
        # Its checkpointer is empty, so the conversation can come only from Redis.
        placed = await Talk(replace(talk.chat, client=second.env.client)).say("yes")

    assert placed.saga.state is SagaState.COMMITTED
    assert set(second.cache.hits) == {True}
    assert await active_kinds(first.env) == ["payment"]


async def flush(server: RedisServer) -> None:
    async with Redis(host="127.0.0.1", port=server.port) as client:
        await client.flushall()


async def hang(server: RedisServer) -> None:
    server.hang()


async def kill(server: RedisServer) -> None:
    server.kill()
    server.start()


async def test_losing_redis_during_every_turn_changes_no_answer(
    temporal_local: Client,
    world: WorldUnderTest,
    valkey: RedisServer,
    full: bool,
) -> None:
    texts = TALK if full else TALK[-4:]
    async with worker(temporal_local, world, valkey.url, "shared-lost", ConnectionOptions()) as shared:
        undisturbed_talk = shared.env.chat()
        undisturbed = [without_ids(await undisturbed_talk.say(text)) for text in texts]
        expected = await active_kinds(shared.env)
        await world.reset()
        talk = shared.env.chat()
        disturbed: list[tuple[str, SagaState, list[str]]] = []
        for text, disrupt in zip(texts, cycle((flush, hang, kill)), strict=False):
            turn = await talk.begin(text)
            await disrupt(valkey)
            disturbed.append(without_ids(await talk.chat.result(turn)))
            valkey.resume()

    assert disturbed == undisturbed
    assert await active_kinds(shared.env) == expected == sorted(EFFECTS)


async def test_the_feed_has_the_steps_and_the_models_words(
    temporal_local: Client, world: WorldUnderTest, valkey: RedisServer
) -> None:
    async with worker(temporal_local, world, valkey.url, "shared-feed") as shared:
        talk = shared.env.chat()
        placed = await talk.say(ORDER, confirmed=True)
        events = await shared.feed.read(talk.chat.session, BEGINNING, 1000)

    assert isinstance(events, tuple)
    assert all(isinstance(event, FeedEvent) for event in events)
    words = "".join(str(event.data["text"]) for event in events if event.kind == TEXT)
    ended = [event.data["step"] for event in events if event.kind == STEP and event.data["phase"] == "done"]
    assert words == placed.text
    assert sorted(str(step) for step in ended) == sorted(str(step.no) for step in placed.saga.steps)


async def test_a_shortened_conversation_is_still_found_in_the_cache(
    temporal_local: Client, world: WorldUnderTest, valkey: RedisServer
) -> None:
    async with worker(temporal_local, world, valkey.url, "shared-long") as shared:
        talk = shared.env.chat()
        turns = MAX_CONVERSATION_BYTES // 2 // MAX_TEXT + 3
        for turn in range(turns):
            await talk.say(f"{turn} {'x' * (MAX_TEXT - 10)}")
        context = await settled_context(shared.env.client, talk.chat.session)

    assert len(context.messages) < 1 + 2 * turns
    # Each turn but the first reads its context.
    assert len(shared.cache.hits) >= turns - 1
    assert all(shared.cache.hits)
