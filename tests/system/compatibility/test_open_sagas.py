"""An upgrade: the current code takes over the servers of each release, and ends the work that was open.

``stored_work.py`` says what that is. The provider remembers the release's requests too, so a repeated one shows.
"""

from collections.abc import AsyncGenerator
from pathlib import Path

import pytest
from langgraph.types import Command

from countermand import SagaRolledBack, TenantScope
from countermand.operations import ResidualAction
from countermand.testing import until
from tests.integration.compatibility.agency import AGENCY
from tests.integration.compatibility.deployment import TEMPORAL_FILE, Deployment, deployed, new_storage, temporal_on
from tests.integration.compatibility.dumps import FrozenProvider, read_provider, restore_state, restore_temporal
from tests.integration.compatibility.travel import thread
from tests.support.keys import call_key, parsed, saga_among

AFTER_THE_BACKUP = 999
"""The step that stands for what a held saga may have done since."""

APPROVE = {"decisions": [{"type": "approve"}]}


@pytest.fixture(scope="module")
async def travel(state: Path, tmp_path_factory: pytest.TempPathFactory) -> AsyncGenerator[Deployment]:
    """The tests share it, and each has sagas of its own."""
    async with new_storage(tmp_path_factory.mktemp("state"), state.name) as storage:
        restore_state(state, storage)
        await restore_temporal(state, storage.folder / TEMPORAL_FILE)
        async with (
            temporal_on(storage.folder / TEMPORAL_FILE) as temporal,
            deployed(storage.settings(temporal_host=temporal.host)) as travel,
        ):
            yield travel


@pytest.fixture
def frozen(state: Path) -> FrozenProvider:
    return read_provider(state)


async def until_state(travel: Deployment, saga_id: str, state: str) -> None:
    async def has_it() -> bool:
        return (await travel.sagas.areport(saga_id)).state == state

    await until(has_it)


def times_booked(*items: str) -> list[int]:
    return [len(AGENCY.keys_of(item)) for item in items]


# Threads that wait for their user.


async def test_an_interrupted_run_is_resumed_and_commits_with_the_keys_of_its_saga(travel: Deployment) -> None:
    (train,) = AGENCY.keys_of("train")

    result = await travel.agent.ainvoke(Command(resume="yes"), thread("to-commit"))

    assert AGENCY.keys_of("train") == [train]
    report = await travel.sagas.areport(result)
    assert AGENCY.keys_of("dinner") == [call_key(report.id, 2, parsed(train).execution)]
    assert report.state == "committed"


async def test_an_interrupted_run_that_fails_undoes_the_calls_of_the_release(
    travel: Deployment, frozen: FrozenProvider
) -> None:
    with pytest.raises(SagaRolledBack) as rolled_back:
        await travel.agent.ainvoke(Command(resume="yes"), thread("to-roll-back"))

    assert AGENCY.cancellations_of("tent") == frozen.undos_of("tent")
    assert rolled_back.value.report.state == "compensated"


async def test_a_user_resumes_her_own_thread(travel: Deployment) -> None:
    result = await travel.adas_agent.ainvoke(Command(resume="yes"), thread("adas-question"))

    assert times_booked("sleeper", "breakfast") == [1, 1]
    assert (await travel.sagas.areport(result)).state == "committed"


async def test_a_thread_that_has_read_untrusted_text_still_asks_before_an_effect(travel: Deployment) -> None:
    paused = await travel.adas_agent.ainvoke({"messages": ["book:casino"]}, thread("untrusted"))

    assert times_booked("casino") == [0]
    (question,) = paused["__interrupt__"]
    await travel.adas_agent.ainvoke(Command(resume={question.id: APPROVE}), thread("untrusted"))
    assert times_booked("casino") == [1]


async def test_a_thread_at_a_committed_pause_does_not_repeat_the_call_before_it(travel: Deployment) -> None:
    result = await travel.guide.ainvoke(Command(resume="opera"), thread("committed-pause"))

    assert times_booked("museum", "opera") == [1, 1]
    assert result["messages"][-1].text == "reference of museum, reference of opera"
    assert AGENCY.cancellations_of("museum", "opera") == []


async def test_a_conversation_with_a_served_graph_continues(travel: Deployment) -> None:
    ending = await travel.say("chat", "book:same")

    assert [saga_among(key, ["chat/t1", "chat/t2"]) for key in AGENCY.keys_of("tour")] == ["chat/t1", "chat/t2"]
    assert ending == "committed"


# Work that waits for an operator.


async def test_a_rollback_that_had_stopped_halfway_is_finished_in_order(
    travel: Deployment, frozen: FrozenProvider
) -> None:
    """The release had cancelled the bike, and the provider had refused to cancel the cabin."""
    saga_id = await travel.saga_of("boat")

    await travel.decide(saga_id, 2, ResidualAction.RETRY)

    await until_state(travel, saga_id, "compensated")
    assert AGENCY.cancellations_of("boat", "cabin", "bike") == frozen.undos_of("bike", "cabin", "boat")


async def test_the_decisions_of_an_operator_stand(travel: Deployment, frozen: FrozenProvider) -> None:
    """The chalet was cancelled by hand, and the villa was given up."""
    saga_id = await travel.saga_of("yacht")

    await travel.decide(saga_id, 1, ResidualAction.RETRY)

    assert AGENCY.cancellations_of("yacht", "villa", "chalet") == frozen.undos_of("yacht")
    assert [residual.step_no for residual in (await travel.sagas.areport(saga_id)).residuals] == [2]


async def test_a_saga_that_a_restore_has_held_is_undone_only_by_a_decision(
    travel: Deployment, frozen: FrozenProvider
) -> None:
    saga_id = await travel.saga_of("glider")
    assert (await travel.sagas.areport(saga_id)).state == "needs_attention"
    assert AGENCY.cancellations_of("glider") == []

    await travel.decide(saga_id, 1, ResidualAction.RETRY)
    await travel.decide(saga_id, AFTER_THE_BACKUP, ResidualAction.DONE_BY_HAND)

    await until_state(travel, saga_id, "compensated")
    assert AGENCY.cancellations_of("glider") == frozen.undos_of("glider")


async def test_a_saga_that_a_restore_has_held_is_accepted(travel: Deployment) -> None:
    saga_id = await travel.saga_of("raft")

    await travel.decide(saga_id, AFTER_THE_BACKUP, ResidualAction.ACCEPT)

    await until_state(travel, saga_id, "committed")
    assert AGENCY.cancellations_of("raft") == []


async def test_a_reset_run_also_undoes_the_call_that_only_its_earlier_run_has_made(
    travel: Deployment, frozen: FrozenProvider
) -> None:
    saga_id = await travel.saga_of("canoe")

    with pytest.raises(SagaRolledBack):
        await travel.agent.ainvoke(Command(resume="yes"), thread("reset"))

    await until_state(travel, saga_id, "compensated")
    assert times_booked("canoe", "paddle") == [1, 1]
    assert AGENCY.cancellations_of("canoe", "paddle") == frozen.undos_of("paddle", "canoe")


async def test_a_paused_batch_runs_only_its_remaining_line(travel: Deployment, frozen: FrozenProvider) -> None:
    assert times_booked("zeppelin") == [0]

    lines = await travel.run_batch()

    assert times_booked("tram", "scooter", "zeppelin") == [1, 1, 1]
    assert AGENCY.cancellations_of("tram", "scooter", "zeppelin") == frozen.undos_of("scooter")
    assert [line.ending for line in lines] == ["committed", "compensated", "committed"]


# Sagas that had committed.


async def test_a_committed_saga_is_revoked_from_its_history(travel: Deployment, frozen: FrozenProvider) -> None:
    saga_id = await travel.saga_of("flight")

    report = await travel.sagas.arevoke(saga_id, by="grace", reason="booked twice", scope=TenantScope())

    assert AGENCY.cancellations_of("flight", "hotel") == frozen.undos_of("hotel", "flight")
    assert report.state == "compensated"


async def test_committed_sagas_deduplicate_repeats_and_their_threads_continue(travel: Deployment) -> None:
    await travel.agent.ainvoke({"messages": ["book:taxi"]}, thread("request", idempotency_key="webhook-1"))
    await travel.agent.ainvoke({"messages": ["refund:cruise refund:safari"]}, thread("another"))
    await travel.agent.ainvoke({"messages": ["book:same"]}, thread("earlier"))

    assert times_booked("taxi", "ferry") == [1, 2]
    assert AGENCY.refunds == ["cruise", "safari"]


# Work that waits for a timer. It continues by itself, so it comes last.


async def test_a_watch_undoes_the_request_that_has_arrived_during_the_upgrade(
    travel: Deployment, frozen: FrozenProvider
) -> None:
    await until_state(travel, await travel.saga_of("visa"), "compensated")

    assert frozen.agency.cancellations_of("visa") == []
    assert [undo.call_key for undo in AGENCY.cancellations_of("visa")] == frozen.agency.keys_of("visa")


async def test_a_pending_undo_is_not_sent_again_and_the_undo_behind_it_follows(
    travel: Deployment, frozen: FrozenProvider
) -> None:
    await until_state(travel, await travel.saga_of("deposit"), "compensated")

    assert frozen.agency.cancellations_of("hostel", "deposit") == frozen.undos_of("deposit")
    assert AGENCY.cancellations_of("hostel", "deposit") == frozen.undos_of("deposit", "hostel")


async def test_an_approval_that_has_expired_during_the_upgrade_approves_nothing(
    travel: Deployment, frozen: FrozenProvider
) -> None:
    """No approval waits for more than a week, so a frozen one can only be tested once it has expired."""
    saga_id = await travel.saga_of("limousine")
    (question,) = (await travel.adas_agent.aget_state(thread("approval"))).interrupts

    async def has_expired() -> bool:
        return not (await travel.sagas.areport(saga_id)).approvals

    await until(has_expired)

    with pytest.raises(SagaRolledBack):
        await travel.adas_agent.ainvoke(Command(resume={question.id: APPROVE}), thread("approval"))

    assert times_booked("jet") == [0]
    assert AGENCY.cancellations_of("limousine") == frozen.undos_of("limousine")
