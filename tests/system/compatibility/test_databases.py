"""The current code works with the databases of each release, after Temporal has deleted all their histories."""

from collections.abc import AsyncGenerator
from pathlib import Path

import pytest

from countermand.saga.audit.database import read_log
from countermand.saga.audit.keys import KEYRING_FILE, read_keyring
from countermand.saga.audit.log import HEADS_FILE, LOG_FILE, AuditLog, read_heads
from countermand.saga.audit.receipt_checks import VerificationReport
from countermand.saga.audit.verify import verify
from countermand.saga.model.idempotency_keys import undo_key_of
from countermand.testing import until
from tests.integration.compatibility.deployment import TEMPORAL_FILE, Deployment, deployed, restore_state, temporal_on
from tests.integration.compatibility.travel import AGENCY, Cancellation, thread


@pytest.fixture(scope="module")
def folder(release: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A release's state folder. The tests share it, and each has sagas of its own."""
    folder = tmp_path_factory.mktemp("state")
    restore_state(release, folder)
    # Like the first worker of a new release, this migrates the tables.
    AuditLog.in_folder(folder).close()
    return folder


@pytest.fixture(scope="module")
async def travel(folder: Path) -> AsyncGenerator[Deployment]:
    async with temporal_on(folder / TEMPORAL_FILE) as temporal, deployed(folder, temporal.host) as travel:
        yield travel


def verified(folder: Path) -> VerificationReport:
    heads = read_heads(folder / HEADS_FILE)
    with read_log(folder / LOG_FILE) as log:
        return verify(log, read_keyring(folder / KEYRING_FILE), heads)


def test_the_audit_log_verifies(folder: Path) -> None:
    verification = verified(folder)

    assert verification.findings == ()
    assert verification.size >= 6


async def test_a_new_saga_extends_the_audit_log(travel: Deployment, folder: Path) -> None:
    state = await travel.agent.ainvoke({"messages": ["book:balloon"]}, thread("new"))
    report = await travel.sagas.areport(state)
    assert report is not None

    async def is_appended() -> bool:
        with read_log(folder / LOG_FILE) as log:
            return bool(log.leaves_of(report.id))

    await until(is_appended)
    assert verified(folder).findings == ()


async def test_a_saga_is_revoked_from_its_record_with_its_arguments_and_keys(travel: Deployment) -> None:
    (flight,) = AGENCY.keys_of("flight")
    (hotel,) = AGENCY.keys_of("hotel")
    # The thread's checkpoints name its saga.
    committed = await travel.sagas.areport(travel.agent, thread("committed"))
    assert committed is not None

    report = await travel.sagas.arevoke(committed.id, by="grace", reason="booked twice")

    assert AGENCY.cancellations == [
        Cancellation("hotel", "reference of hotel", call_key=hotel, undo_key=undo_key_of(hotel)),
        Cancellation("flight", "reference of flight", call_key=flight, undo_key=undo_key_of(flight)),
    ]
    assert report.state == "compensated"


async def test_a_claim_of_once_per_still_holds(travel: Deployment) -> None:
    state = await travel.agent.ainvoke({"messages": ["refund:cruise refund:safari"]}, thread("another"))

    assert AGENCY.refunds == ["safari"]
    assert "refund 1 of cruise" in state["messages"][2].text


async def test_a_repeated_request_has_no_second_effect(travel: Deployment) -> None:
    booked = AGENCY.keys_of("taxi")

    state = await travel.agent.ainvoke({"messages": ["book:taxi"]}, thread("repeat", idempotency_key="webhook-1"))

    assert AGENCY.keys_of("taxi") == booked
    assert "reference of taxi" in [message.text for message in state["messages"]]


async def test_a_thread_continues(travel: Deployment) -> None:
    await travel.agent.ainvoke({"messages": ["book:same"]}, thread("earlier"))

    assert len(AGENCY.keys_of("ferry")) == 2
