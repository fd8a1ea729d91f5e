"""After ``admin setup``, the current code works with all that 0.4 and 0.5 have stored.

``work.py`` in a release's folder says what that is. The provider remembers the release's requests too.
"""

import asyncio
import json
import shutil
import signal
from collections.abc import AsyncGenerator
from datetime import datetime
from pathlib import Path

import pytest
from sqlalchemy import select

from countermand import CountermandError, Limit, Money, Principal, SagaReport, Selection, TenantScope
from countermand.agents.batch.client import resume
from countermand.agents.batch.report import read_report
from countermand.agents.chat.workflows.chat_session import ChatSession
from countermand.operations import ResidualAction
from countermand.saga.audit.database import LockRow
from countermand.saga.model.policy import ReserveLimit
from countermand.saga.model.types import StepContext
from countermand.saga.records.listing import search_sagas
from countermand.saga.records.reservations import LimitReservation
from countermand.saga.records.search import SagaQuery
from countermand.saga.records.shared_database import database_of
from countermand.testing import until
from countermand.testing.replay.run import replay_bundle
from tests.integration.compatibility.agency import AGENCY, Agency
from tests.integration.compatibility.deployment import (
    DATABASES,
    TEMPORAL_FILE,
    Deployment,
    deployed,
    new_storage,
    temporal_on,
)
from tests.integration.compatibility.dumps import read_provider, restore_state, restore_temporal
from tests.integration.compatibility.frozen import UPGRADED
from tests.integration.compatibility.recorded_tests import IMPORTS_TESTS
from tests.integration.compatibility.travel import ADA, agent_of, application, thread
from tests.support.commands import Commands

APP = {"COUNTERMAND_APP": "tests.integration.compatibility.travel_app:agent", **IMPORTS_TESTS}
LONG = "long" * 150
STATES = [release / database for release in UPGRADED for database in DATABASES]


async def set_up_twice_at_once(commands: Commands) -> None:
    first, second = await asyncio.gather(commands.run("admin", "setup"), commands.run("admin", "setup"))
    upgrades = [ran for ran in (first, second) if "The upgrade has finished." in ran.err]
    assert [ran.code for ran in upgrades] == [0], (first, second)


async def set_up_despite_kills(commands: Commands) -> None:
    """Kill the command right after each line of progress that it has not printed before."""
    seen: set[bytes] = set()
    while True:
        process = await commands.start_reading("admin", "setup")
        assert process.stderr is not None
        async for line in process.stderr:
            if line not in seen:
                seen.add(line)
                process.kill()
                break
        await process.communicate()
        if process.returncode != -signal.SIGKILL:
            assert (process.returncode, len(seen) > 5) == (0, True), seen
            return


@pytest.fixture(scope="module", params=STATES, ids=lambda state: f"{state.parent.name}-{state.name}")
def state(request: pytest.FixtureRequest) -> Path:
    return request.param


@pytest.fixture(scope="module")
async def travel(state: Path, tmp_path_factory: pytest.TempPathFactory) -> AsyncGenerator[Deployment]:
    """The tests share it. The first ones only read, and each of the others has sagas of its own."""
    async with new_storage(tmp_path_factory.mktemp("state"), state.name) as storage:
        restore_state(state, storage)
        await restore_temporal(state, storage.folder / TEMPORAL_FILE)
        async with temporal_on(storage.folder / TEMPORAL_FILE) as temporal:
            settings = storage.settings(temporal_host=temporal.host)
            # Each release and each kind of database gets both treatments.
            set_up = set_up_despite_kills if state in {STATES[0], STATES[-1]} else set_up_twice_at_once
            await set_up(Commands(storage.folder, settings.environment | APP, cold=True))
            async with deployed(settings) as travel:
                yield travel


@pytest.fixture
def commands(travel: Deployment) -> Commands:
    settings = travel.sagas.settings
    return Commands(settings.state_folder, settings.environment | APP, cold=True)


def reports_of(state: Path) -> list[SagaReport]:
    """What the release itself has reported."""
    return [*map(SagaReport.model_validate_json, (state / "reports.jsonl").read_text("utf-8").splitlines())]


def saga_of(state: Path, item: str) -> str:
    (key,) = AGENCY.keys_of(item)
    return next(report.id for report in reports_of(state) if any(step.key == key for step in report.steps))


def summary(report: SagaReport) -> object:
    # The tool that reserves a daily limit has got a prefix since.
    tools = [step.tool.removeprefix("countermand_") for step in report.steps]
    # An undo that waits for another one is now pending. Those releases have said so only in its residual.
    undos = [step.compensation.replace("pending", "none") for step in report.steps]
    steps = [(step.no, step.key, step.outcome) for step in report.steps]
    residuals = [(residual.step_no, residual.status) for residual in report.residuals]
    return report.state, report.cause and (report.cause.kind, report.cause.message), tools, steps, undos, residuals


def times_booked(*items: str) -> list[int]:
    return [len(AGENCY.keys_of(item)) for item in items]


async def test_every_saga_is_shown_and_listed_as_it_was(travel: Deployment, state: Path) -> None:
    reports = reports_of(state)

    shown = {report.id: summary(await travel.sagas.areport(report.id)) for report in reports}
    listed = await search_sagas(await travel.sagas.client(), TenantScope(), SagaQuery())

    for report in reports:
        assert shown[report.id] == summary(report)
    assert {saga.id: saga.state for saga in listed} == {report.id: report.state for report in reports}


async def test_an_old_saga_is_found_by_a_word(travel: Deployment, state: Path) -> None:
    found = await search_sagas(await travel.sagas.client(), TenantScope(), SagaQuery(text="hotel"))

    assert [saga.id for saga in found] == [saga_of(state, "hotel")]


async def test_a_batch_has_its_results(travel: Deployment, state: Path) -> None:
    batch_id = saga_of(state, "tram").partition("/")[0]

    report = await read_report(await travel.sagas.client(), batch_id)

    assert [(line.text, line.state) for line in report.lines] == [
        ("book:tram", "committed"),
        ("book:scooter book:car", "compensated"),
    ]
    assert (report.lines[0].said, report.waiting) == ("Done.", 1)


async def test_a_preview_selects_old_sagas_by_their_tool(travel: Deployment, state: Path) -> None:
    preview = await travel.sagas.apreview_revoke(Selection(tool="book"), by="grace", scope=TenantScope())

    committed = {saga_of(state, item) for item in ("flight", "ferry", "taxi", "jet", "tour", LONG, "tram", "sledge")}
    assert {saga.id for saga in preview.sagas} == committed


async def test_an_old_order_is_revoked_with_its_arguments_and_keys(travel: Deployment, state: Path) -> None:
    # The thread's checkpoints name its saga.
    committed = await travel.sagas.areport(travel.agent, thread("committed"))

    report = await travel.sagas.arevoke(committed.id, by="grace", reason="booked twice", scope=TenantScope())

    assert AGENCY.cancellations_of("flight", "hotel") == read_provider(state).undos_of("hotel", "flight")
    assert report.state == "compensated"


async def test_a_line_of_an_old_batch_is_revoked(travel: Deployment, state: Path) -> None:
    report = await travel.sagas.arevoke(saga_of(state, "sledge"), by="grace", reason="no snow", scope=TenantScope())

    assert AGENCY.cancellations_of("sledge") == read_provider(state).undos_of("sledge")
    assert report.state == "compensated"


async def refusal_of_a_purchase(travel: Deployment, state: Path, key: str, tenant: str = "default") -> str:
    """Try to spend 30 of the 50 EUR of the day on which the release has run."""
    first_head = json.loads((state / "audit-heads.jsonl").read_text("utf-8").splitlines()[0])
    day = datetime.fromisoformat(first_head["time"]).date()
    price, limit = Money(amount=30_00, currency="eur"), Limit(money=Money(amount=50_00, currency="eur"))
    call = StepContext(saga_id="later", step_no=1, key=key, principal=Principal(tenant=tenant))
    reservation = LimitReservation(await travel.sagas.client(), call, ReserveLimit(day=day, price=price, limit=limit))
    return await reservation.take(today=day)


async def test_a_purchase_counts_against_its_day_until_it_is_revoked(travel: Deployment, state: Path) -> None:
    assert "leaves 20.00 EUR" in await refusal_of_a_purchase(travel, state, "before")

    report = await travel.sagas.arevoke(saga_of(state, "skis"), by="grace", reason="no snow", scope=ADA)

    assert (report.state, AGENCY.cancellations_of("skis")) == ("compensated", read_provider(state).undos_of("skis"))
    assert await refusal_of_a_purchase(travel, state, "after") == ""


async def test_the_purchases_of_which_only_sums_were_kept_count_too(travel: Deployment, state: Path) -> None:
    assert "leaves 5.00 EUR" in await refusal_of_a_purchase(travel, state, "busy", tenant="busy")


async def test_a_saga_that_needs_attention_keeps_its_lock_and_is_resolved(travel: Deployment, state: Path) -> None:
    saga_id = saga_of(state, "cabin")
    holders = await database_of(await travel.sagas.client()).read(lambda at: at.scalars(select(LockRow.workflow)).all())
    assert holders == [saga_id]

    await travel.decide(saga_id, 2, ResidualAction.RETRY)

    async def is_compensated() -> bool:
        return (await travel.sagas.areport(saga_id)).state == "compensated"

    await until(is_compensated)
    assert AGENCY.cancellations_of("boat", "cabin", "bike") == read_provider(state).undos_of("bike", "cabin", "boat")


async def test_the_copy_of_an_old_request_has_no_effect(travel: Deployment) -> None:
    result = await travel.agent.ainvoke({"messages": ["book:taxi"]}, thread("request", idempotency_key="webhook-1"))

    assert times_booked("taxi") == [1]
    assert "reference of taxi" in [message.text for message in result["messages"]]


async def test_the_claims_of_once_per_still_hold(travel: Deployment) -> None:
    result = await travel.agent.ainvoke({"messages": ["refund:cruise refund:balloon refund:safari"]}, thread("another"))

    assert AGENCY.refunds == ["cruise", "balloon", "safari"]
    assert "refund 1 of cruise" in result["messages"][2].text


async def test_a_thread_continues(travel: Deployment) -> None:
    await travel.agent.ainvoke({"messages": ["book:same"]}, thread("earlier"))

    assert times_booked("ferry") == [2]


async def test_a_conversation_knows_its_messages_and_continues(travel: Deployment) -> None:
    chat = travel.sagas.chat(await travel.serve(), session="chat", principal=ADA)

    copy = await chat.asay("book:tour", idempotency_key="message-1")
    assert (copy.turn, copy.ending, copy.text, times_booked("tour")) == (1, "committed", "Done.", [1])

    copy = await chat.asay(f"book:{LONG}", idempotency_key="message-2")
    assert (copy.turn, times_booked(LONG)) == (2, [1])

    new = await chat.asay("book:same")
    assert (new.turn, new.ending, times_booked("tour", "kayak")) == (4, "committed", [2, 1])
    kept = await (await travel.sagas.client()).get_workflow_handle("chat").query(ChatSession.facts)
    assert [(fact.name, fact.value) for fact in kept.facts] == [("seat", "window")]


async def test_an_old_batch_is_resumed_and_its_file_repeats_no_line(travel: Deployment, state: Path) -> None:
    await travel.serve()

    assert await resume(await travel.sagas.client(), saga_of(state, "tram").partition("/")[0])

    async def has_booked() -> bool:
        return times_booked("zeppelin") == [1]

    await until(has_booked)
    await travel.run_batch()

    assert times_booked("tram", "scooter", "zeppelin") == [1, 1, 1]


async def test_the_audit_log_verifies_with_its_old_and_its_new_entries(commands: Commands) -> None:
    verified = await commands.run("audit", "verify")

    assert verified.code == 0, verified


@pytest.mark.parametrize("upgraded", UPGRADED, ids=lambda release: release.name)
@pytest.mark.parametrize(("bundle", "undone"), [("committed", ["hotel", "flight"]), ("rolled-back", ["bus"])])
def test_an_old_recording_replays(upgraded: Path, tmp_path: Path, bundle: str, undone: list[str]) -> None:
    AGENCY.become(Agency())
    path = Path(shutil.copy(upgraded / "bundles" / f"{bundle}.json", tmp_path))

    # With ``state``, a saga that commits is revoked.
    replay_bundle(agent_of(application()), path, state=AGENCY.in_effect)

    assert [cancellation.item for cancellation in AGENCY.cancellations] == undone


@pytest.mark.parametrize("upgraded", UPGRADED, ids=lambda release: release.name)
def test_an_old_recording_with_a_pause_is_refused(upgraded: Path) -> None:
    with pytest.raises(CountermandError, match="has a pause, and lacks what was asked"):
        replay_bundle(agent_of(application()), upgraded / "bundles" / "approved.json")
