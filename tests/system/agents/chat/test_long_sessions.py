"""Conversations that continue as new."""

import asyncio

import pytest
from temporalio.client import WorkflowHandle

from countermand.agents.chat.client import SessionBusy
from countermand.agents.chat.session_state import MAX_TEXT, SessionInput, SessionStatus, TurnState
from countermand.agents.chat.workflows.chat_session import MAX_QUEUED, ChatSession
from countermand.agents.messages import MAX_CONVERSATION_BYTES
from countermand.testing.servers import until
from tests.support.contexts import settled_context
from tests.support.sagas.env import DemoEnv, Talk

WORDS = "x" * 2_000
MAX_RUN_BYTES = 4_000_000
"""A history can have 50 MB; 200 turns of 2 KB use half of this limit."""


async def started(env: DemoEnv, *, turns_per_run: int) -> Talk:
    """A conversation whose workflow continues as new after ``turns_per_run`` turns."""
    talk = env.chat()
    start = SessionInput(
        task_queue=env.task_queue,
        graph=talk.chat.graph,
        model=talk.chat.model,
        options=talk.chat.options,
        turns_per_run=turns_per_run,
    )
    await env.client.start_workflow(ChatSession.run, start, id=talk.chat.session, task_queue=env.task_queue)
    return talk


def session_of(talk: Talk) -> WorkflowHandle[ChatSession, SessionStatus]:
    return talk.chat.client.get_workflow_handle_for(ChatSession.run, talk.chat.session)


async def sizes_of_runs(talk: Talk) -> list[int]:
    """The bytes of history of each run of the session, the newest first; waits until all are listed."""
    client = talk.chat.client
    newest = (await session_of(talk).describe()).run_id
    sizes: dict[str, int] = {}

    async def all_listed() -> bool:
        async for run in client.list_workflows(f"WorkflowId = '{talk.chat.session}'"):
            history = await client.get_workflow_handle(run.id, run_id=run.run_id).fetch_history()
            sizes[run.run_id] = sum(event.ByteSize() for event in history.events)
        return newest in sizes

    await until(all_listed)
    return [*sizes.values()]


async def test_a_long_conversation_continues_as_new_with_bounded_histories(saga_env: DemoEnv, full: bool) -> None:
    turns, per_run = (1_001, 200) if full else (5, 2)
    talk = await started(saga_env, turns_per_run=per_run)

    first = await talk.say(f"hello, number 1 {WORDS}", idempotency_key="turn-1")
    results = [
        await talk.say(f"hello, number {turn} {WORDS}", idempotency_key=f"turn-{turn}") for turn in range(2, turns + 1)
    ]

    assert [result.turn for result in results] == [*range(2, turns + 1)]
    assert await talk.say(f"hello, number 1 {WORDS}", idempotency_key="turn-1") == first
    sizes = await sizes_of_runs(talk)
    assert len(sizes) == turns // per_run + 1
    assert max(sizes) < MAX_RUN_BYTES
    context = await settled_context(talk.chat.client, talk.chat.session)
    assert context.version == turns
    assert f"hello, number {turns} " in str(context.messages[-2]["content"])
    assert len(context.canonical) < MAX_CONVERSATION_BYTES + 10_000


async def test_queued_turns_run_once_when_the_session_continues_as_new(saga_env: DemoEnv) -> None:
    talk = await started(saga_env, turns_per_run=1)

    said = await asyncio.gather(*(talk.begin(f"hello, number {n}", idempotency_key=f"turn-{n}") for n in range(4)))
    results = [await talk.chat.result(ticket) for ticket in said]
    again = [await talk.say(f"hello, number {n}", idempotency_key=f"turn-{n}") for n in range(4)]

    assert sorted(ticket.turn for ticket in said) == [1, 2, 3, 4]
    assert results == again


async def test_a_closed_session_runs_its_queued_turns_before_it_ends(saga_env: DemoEnv) -> None:
    talk = await started(saga_env, turns_per_run=1)
    waiting = [await talk.begin(f"hello, number {n}") for n in range(4)]

    await session_of(talk).signal(ChatSession.close)
    ended = await session_of(talk).result()

    assert [turn.turn_id for turn in ended.turns] == [ticket.turn_id for ticket in waiting]
    assert all(turn.state is TurnState.ENDED for turn in ended.turns)
    assert [(await talk.chat.result(ticket)).turn for ticket in waiting] == [1, 2, 3, 4]


async def test_a_session_with_a_full_queue_refuses_a_message_and_accepts_it_later(saga_env: DemoEnv) -> None:
    talk = saga_env.chat()
    fault = await saga_env.world.fault("inventory.quote", "slow", delay_s=2)
    order = "a medium environment in eu-west for ada@example.com at ada.example.dev"
    running = await talk.begin(order)
    await until(lambda: saga_env.world.fired(fault))

    for n in range(MAX_QUEUED):
        await talk.begin(f"hello, number {n}")
    with pytest.raises(SessionBusy, match=f"{MAX_QUEUED} turns are already waiting"):
        await talk.begin("hello", idempotency_key="one-too-many")
    await talk.chat.result(running)

    async def taken() -> bool:
        try:
            await talk.begin("hello", idempotency_key="one-too-many")
        except SessionBusy:
            return False
        return True

    await until(taken)
    assert (await talk.say("hello", idempotency_key="one-too-many")).turn == MAX_QUEUED + 2


async def test_the_history_grows_with_the_conversation_and_stays_under_eight_times_its_bytes(saga_env: DemoEnv) -> None:
    talk = saga_env.chat()
    said = 0
    sizes: dict[int, int] = {}
    for turn in range(1, 13):
        text = f"hello, number {turn} {WORDS}"
        said += len(text) + len((await talk.say(text)).text)
        session = await session_of(talk).fetch_history()
        sizes[turn] = sum(event.ByteSize() for event in session.events)

    assert sizes[12] < 8 * said
    assert sizes[12] - sizes[7] == pytest.approx(sizes[7] - sizes[2], rel=0.1)


async def test_the_history_of_a_conversation_does_not_grow_with_the_size_of_its_messages(saga_env: DemoEnv) -> None:
    async def history_bytes(words: str) -> int:
        talk = saga_env.chat()
        for turn in range(4):
            await talk.say(f"hello, number {turn} {words}")
        context = await settled_context(saga_env.client, talk.chat.session)
        assert sum(words in str(message["content"]) for message in context.messages) == 4
        history = await session_of(talk).fetch_history()
        return sum(event.ByteSize() for event in history.events)

    small = await history_bytes("x" * 1_500)
    large = await history_bytes("x" * (MAX_TEXT - 100))

    assert large == pytest.approx(small, rel=0.1)
