"""The current code works with the databases of each release, after Temporal has deleted all their histories."""

from collections import Counter
from collections.abc import AsyncGenerator
from pathlib import Path

import pytest
from langgraph.types import Command

from countermand import TenantScope
from countermand.application.lists import find_sagas
from countermand.runtime.databases import log_location, open_audit_log
from countermand.saga.audit.database import read_log
from countermand.saga.audit.keys import KEYRING_FILE, read_keyring
from countermand.saga.audit.log import HEADS_FILE, read_heads
from countermand.saga.audit.receipt_checks import VerificationReport
from countermand.saga.audit.verify import verify
from countermand.saga.model.ids import short_reference
from countermand.saga.records.overview import read_overview
from countermand.saga.records.search import SagaQuery
from countermand.testing import until
from tests.integration.compatibility.agency import AGENCY
from tests.integration.compatibility.deployment import (
    TEMPORAL_FILE,
    Deployment,
    Storage,
    deployed,
    new_storage,
    temporal_on,
)
from tests.integration.compatibility.dumps import read_provider, restore_state
from tests.integration.compatibility.travel import thread


@pytest.fixture(scope="module")
async def storage(state: Path, tmp_path_factory: pytest.TempPathFactory) -> AsyncGenerator[Storage]:
    """A release's databases. The tests share them, and each has sagas of its own."""
    async with new_storage(tmp_path_factory.mktemp("state"), state.name) as storage:
        restore_state(state, storage)
        # Like the first worker of a new release, this migrates the tables.
        open_audit_log(storage.settings()).close()
        yield storage


@pytest.fixture(scope="module")
async def travel(storage: Storage) -> AsyncGenerator[Deployment]:
    async with (
        temporal_on(storage.folder / TEMPORAL_FILE) as temporal,
        deployed(storage.settings(temporal_host=temporal.host)) as travel,
    ):
        yield travel


def verified(storage: Storage) -> VerificationReport:
    heads = read_heads(storage.folder / HEADS_FILE)
    with read_log(log_location(storage.settings())) as log:
        return verify(log, read_keyring(storage.folder / KEYRING_FILE), heads)


def test_the_audit_log_verifies(storage: Storage) -> None:
    verification = verified(storage)

    assert verification.findings == ()
    assert verification.size >= 6


async def test_old_records_count_in_the_overview_and_are_found_by_their_references(travel: Deployment) -> None:
    client = await travel.sagas.client()
    listed = (await find_sagas(client, None, SagaQuery(limit=100))).items

    overview = await read_overview(client, None)

    assert +Counter(overview.endings) == Counter(saga.ending for saga in listed)
    assert (overview.endings["committed"] >= 3, overview.uncounted, overview.unknown) == (True, 0, 0)
    rolled_back = {saga.id for saga in listed if saga.cause and saga.cause.kind != "revoked"}
    by_cause = [await find_sagas(client, None, SagaQuery(failure=cause.id)) for cause in overview.failures]
    assert {saga.id for page in by_cause for saga in page.items} == rolled_back != set()
    found = await find_sagas(client, None, SagaQuery(text=short_reference(listed[-1].id)))
    assert [saga.id for saga in found.items] == [listed[-1].id]


async def test_a_new_saga_extends_the_audit_log(travel: Deployment, storage: Storage) -> None:
    result = await travel.agent.ainvoke({"messages": ["book:balloon"]}, thread("new"))
    report = await travel.sagas.areport(result)
    assert report is not None

    async def is_appended() -> bool:
        with read_log(log_location(storage.settings())) as log:
            return bool(log.leaves_of(report.id))

    await until(is_appended)
    assert verified(storage).findings == ()


async def test_a_saga_is_revoked_from_its_record_with_its_arguments_and_keys(travel: Deployment, state: Path) -> None:
    # The thread's checkpoints name its saga.
    committed = await travel.sagas.areport(travel.agent, thread("committed"))
    assert committed is not None

    report = await travel.sagas.arevoke(committed.id, by="grace", reason="booked twice", scope=TenantScope())

    assert AGENCY.cancellations_of("flight", "hotel") == read_provider(state).undos_of("hotel", "flight")
    assert report.state == "compensated"


async def test_a_claim_of_once_per_still_holds(travel: Deployment) -> None:
    result = await travel.agent.ainvoke({"messages": ["refund:cruise refund:safari"]}, thread("another"))

    assert AGENCY.refunds == ["cruise", "safari"]
    assert "refund 1 of cruise" in result["messages"][2].text


async def test_a_repeated_request_has_no_second_effect(travel: Deployment) -> None:
    booked = AGENCY.keys_of("taxi")

    result = await travel.agent.ainvoke({"messages": ["book:taxi"]}, thread("request", idempotency_key="webhook-1"))

    assert AGENCY.keys_of("taxi") == booked
    assert "reference of taxi" in [message.text for message in result["messages"]]


async def test_a_thread_continues(travel: Deployment) -> None:
    await travel.agent.ainvoke({"messages": ["book:same"]}, thread("earlier"))

    assert len(AGENCY.keys_of("ferry")) == 2


async def test_a_thread_at_a_committed_pause_does_not_repeat_the_call_before_it(travel: Deployment) -> None:
    result = await travel.guide.ainvoke(Command(resume="opera"), thread("committed-pause"))

    assert [len(AGENCY.keys_of(item)) for item in ("museum", "opera")] == [1, 1]
    assert result["messages"][-1].text == "reference of museum, reference of opera"


async def test_a_paused_batch_runs_only_its_remaining_line(travel: Deployment) -> None:
    await travel.run_batch()

    assert [len(AGENCY.keys_of(item)) for item in ("tram", "scooter", "zeppelin")] == [1, 1, 1]
