"""The work that a release leaves in its databases, finished and unfinished.

The tests find a saga by the keys of its items, so no two sagas book the same one.
"""

import asyncio
import time
from contextlib import suppress
from datetime import timedelta

import pytest
from langgraph.types import Command

from countermand import CountermandError, SagaRolledBack, Settings
from countermand.agents.chat.session_state import SessionInput
from countermand.agents.chat.workflows.chat_session import start_session
from countermand.operations import ResidualAction
from countermand.runtime.client import options_of
from countermand.testing.servers import until
from tests.integration.compatibility.agency import AGENCY
from tests.integration.compatibility.deployment import Deployment, deployed
from tests.integration.compatibility.travel import CENTURY, MOMENT, thread
from tests.support.commands import Commands
from tests.support.sagas.resetting import reset, reset_points

MESSAGES = {
    "committed": "book:flight book:hotel",
    "rolled-back": "book:bus book:car",
    "refunded": "refund:cruise",
    "earlier": "book:ferry",
    "to-commit": "book:train ask:dinner book:dinner",
    "to-roll-back": "book:tent ask:car book:car",
    "half-undone": "book:boat book:cabin book:bike book:car",
}
"""The first message of the threads that need nothing more."""


async def leave_work(settings: Settings) -> None:
    """Run the application, and stop it while some of its work is unfinished."""
    AGENCY.refuses_to_cancel = ("cabin", "villa", "chalet")
    AGENCY.is_recalling = True
    # This comes first, since a restore holds all that is open.
    await _holds_after_a_restore(settings)

    async with deployed(settings) as travel:
        for name, text in MESSAGES.items():
            await _send(travel.agent, name, text)
        await _send(travel.agent, "request", "book:taxi", idempotency_key="webhook-1")
        await _send(travel.guide, "committed-pause", "Plan my day")
        await _send(travel.adas_agent, "adas-question", "book:sleeper ask:breakfast book:breakfast")
        await _send(travel.adas_agent, "untrusted", "review:casino")
        await _idle_conversation(travel)
        await _reset_run(travel)
        with pytest.raises(CountermandError, match="paused"):
            await travel.run_batch()
        await until(lambda: _is_at_rest(travel))

        # These leave short timers, so the application stops right after them.
        await _decisions(travel)
        began = time.monotonic()
        await _send(travel.adas_agent, "approval", "book:limousine charter:jet")
        await _send(travel.agent, "pending-undo", "book:hostel transfer:deposit book:car")
        await _send(travel.agent, "watch", "post:visa")
        await until(lambda: _is_idle(travel))
    # The application's exit has waited for the watch, for 20 seconds.
    assert time.monotonic() - began < MOMENT.total_seconds(), "the waits have ended before the application"
    AGENCY.catch_up()


async def _send(graph, name: str, text: str, **configurable: str) -> None:
    with suppress(SagaRolledBack):
        await graph.ainvoke({"messages": [text]}, thread(name, **configurable))


async def _holds_after_a_restore(settings: Settings) -> None:
    """The databases of a stopped application stand for a backup that was restored."""
    async with deployed(settings) as travel:
        await _send(travel.agent, "held-to-undo", "book:glider ask:parachute")
        await _send(travel.agent, "held-to-accept", "book:raft ask:helmet")
        await until(lambda: _is_at_rest(travel))
    commands = Commands(settings.state_folder, settings.environment, cold=True)
    restored = await commands.run("admin", "restore", "--by", "grace")
    assert restored.code == 0, restored


async def _idle_conversation(travel: Deployment) -> None:
    """It becomes idle at once, so that it has no timer, and a later release has to read its stored state."""
    sagas = travel.sagas
    soon = timedelta(milliseconds=100)
    start = SessionInput(
        task_queue=sagas.task_queue, graph=await travel.serve(), options=options_of(sagas.settings), idle_after=soon
    )
    await start_session(await sagas.client(), "chat", start)
    assert await travel.say("chat", "book:tour") == "committed"


async def _decisions(travel: Deployment) -> None:
    """Two undos have failed, and an operator has decided each. The first step still waits for a decision."""
    await _send(travel.agent, "decided", "book:yacht book:villa book:chalet book:car")
    saga_id = await travel.saga_of("yacht")
    await travel.decide(saga_id, 3, ResidualAction.DONE_BY_HAND)
    await travel.decide(saga_id, 2, ResidualAction.GIVE_UP)


async def _reset_run(travel: Deployment) -> None:
    """A saga is reset from its second pause to its first, so only its earlier run has booked the paddle."""
    client = await travel.sagas.client()
    await _send(travel.agent, "reset", "book:canoe ask:paddle book:paddle ask:car book:car")
    saga_id = await travel.saga_of("canoe")
    await until(lambda: _is_at_rest(travel))
    points, run_id = await reset_points(client, saga_id)
    await travel.agent.ainvoke(Command(resume="yes"), thread("reset"))
    await reset(client, saga_id, run_id, points[-1], reapply=False)


async def _running(travel: Deployment):
    client = await travel.sagas.client()
    return [client.get_workflow_handle(run.id) async for run in client.list_workflows("ExecutionStatus = 'Running'")]


async def _is_idle(travel: Deployment) -> bool:
    """Whether no workflow has work for a worker."""
    described = await asyncio.gather(*(handle.describe() for handle in await _running(travel)))
    return not any(
        now.pending_activities or now.pending_children or now.HasField("pending_workflow_task")
        for now in (workflow.raw_description for workflow in described)
    )


async def _is_at_rest(travel: Deployment) -> bool:
    """Whether no workflow has work, or a timer of less than 50 years. Then the date changes nothing in a test."""
    for handle in await _running(travel):
        short_timers: set[str] = set()
        async for event in handle.fetch_history_events():
            # In an event of another type, these attributes are empty.
            timer = event.timer_started_event_attributes
            if timer.timer_id and timer.start_to_fire_timeout.ToTimedelta() < CENTURY / 2:
                short_timers.add(timer.timer_id)
            short_timers.discard(event.timer_fired_event_attributes.timer_id)
            short_timers.discard(event.timer_canceled_event_attributes.timer_id)
        if short_timers:
            return False
    return await _is_idle(travel)
