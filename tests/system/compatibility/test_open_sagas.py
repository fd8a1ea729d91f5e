"""An upgrade: the current code takes over the real Temporal server of each release, with the sagas that were open."""

from collections.abc import AsyncGenerator
from pathlib import Path

import pytest
from langgraph.types import Command

from countermand import SagaRolledBack
from countermand.operations import ResidualAction, ResidualDecision, decide
from countermand.testing import until
from tests.integration.compatibility.deployment import (
    TEMPORAL_FILE,
    Deployment,
    deployed,
    restore_state,
    restore_temporal,
    saga_of,
    temporal_on,
    undo_of,
)
from tests.integration.compatibility.travel import AGENCY, thread
from tests.support.keys import call_key, parsed, saga_among


@pytest.fixture(scope="module")
async def travel(release: Path, tmp_path_factory: pytest.TempPathFactory) -> AsyncGenerator[Deployment]:
    """The tests share it, and each has sagas of its own."""
    folder = tmp_path_factory.mktemp("state")
    restore_state(release, folder)
    await restore_temporal(release, folder / TEMPORAL_FILE)
    async with temporal_on(folder / TEMPORAL_FILE) as temporal, deployed(folder, temporal.host) as travel:
        yield travel


async def test_an_interrupted_run_is_resumed_and_commits_with_the_keys_of_its_saga(travel: Deployment) -> None:
    (train,) = AGENCY.keys_of("train")

    state = await travel.agent.ainvoke(Command(resume="yes"), thread("to-commit"))

    assert AGENCY.keys_of("train") == [train]
    report = await travel.sagas.areport(state)
    assert report is not None
    assert AGENCY.keys_of("dinner") == [call_key(report.id, 2, parsed(train).execution)]
    assert report.state == "committed"


async def test_an_interrupted_run_that_fails_undoes_the_calls_of_the_release(travel: Deployment) -> None:
    expected = [undo_of("tent")]
    AGENCY.cancellations.clear()

    with pytest.raises(SagaRolledBack) as rolled_back:
        await travel.agent.ainvoke(Command(resume="yes"), thread("to-roll-back"))

    assert AGENCY.cancellations == expected
    assert rolled_back.value.report.state == "compensated"


async def test_a_rollback_that_had_stopped_halfway_is_finished_in_order(travel: Deployment) -> None:
    """The release had cancelled the bike, and the provider had refused to cancel the cabin."""
    saga_id = await saga_of(await travel.sagas.client(), "boat")
    expected = [undo_of("cabin"), undo_of("boat")]
    AGENCY.cancellations.clear()

    await decide(
        await travel.sagas.client(), saga_id, ResidualDecision(step_no=2, choice=ResidualAction.RETRY, by="grace")
    )

    async def is_compensated() -> bool:
        return (await travel.sagas.areport(saga_id)).state == "compensated"

    await until(is_compensated)
    assert AGENCY.cancellations == expected


async def test_a_committed_saga_is_revoked_from_its_history(travel: Deployment) -> None:
    expected = [undo_of("hotel"), undo_of("flight")]
    AGENCY.cancellations.clear()

    report = await travel.sagas.arevoke(
        await saga_of(await travel.sagas.client(), "flight"), by="grace", reason="booked twice"
    )

    assert AGENCY.cancellations == expected
    assert report.state == "compensated"


async def test_a_conversation_with_a_served_graph_continues(travel: Deployment) -> None:
    ending = await travel.say("chat", "book:same")

    assert [saga_among(key, ["chat/t1", "chat/t2"]) for key in AGENCY.keys_of("tour")] == ["chat/t1", "chat/t2"]
    assert ending == "committed"


async def test_committed_sagas_deduplicate_repeats_and_their_threads_continue(travel: Deployment) -> None:
    await travel.agent.ainvoke({"messages": ["book:taxi"]}, thread("repeat", idempotency_key="webhook-1"))
    await travel.agent.ainvoke({"messages": ["refund:cruise refund:safari"]}, thread("another"))
    await travel.agent.ainvoke({"messages": ["book:same"]}, thread("earlier"))

    assert len(AGENCY.keys_of("taxi")) == 1
    assert AGENCY.refunds == ["safari"]
    assert len(AGENCY.keys_of("ferry")) == 2
