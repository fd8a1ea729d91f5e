"""A run learns of its commit before the audit log does. Nobody can tell, and no entry is lost."""

import asyncio
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest
from temporalio.client import Client
from temporalio.common import RawValue

from countermand import Countermand, SagaState
from countermand.saga.history.load import writers_report
from countermand.saga.history.segments import locate
from countermand.saga.recovery.janitor import SweepInput, sweep
from countermand.testing import until
from tests.support.audit.audited_sagas import entries_of, in_the_log
from tests.support.audit.held_appends import HeldAppends
from tests.support.own_graphs import GO, Desk, settings_for


@pytest.fixture
def held(temporal_local: Client, tmp_path: Path, desk: Desk) -> Iterator[Countermand]:
    sagas = Countermand(desk.book, name=uuid.uuid4().hex, settings=settings_for(temporal_local, tmp_path))
    sagas.interceptors.append(HeldAppends())
    with sagas:
        yield sagas


@pytest.mark.real_temporal
async def test_a_saga_can_be_revoked_as_soon_as_its_commit_is_answered(held: Countermand, desk: Desk) -> None:
    report, folder = (await held.wrap(desk.agent("book:a")).ainvoke(GO)).report, held.settings.state_folder
    assert (report.state, entries_of(folder, report.id)) == (SagaState.COMMITTED, [])

    found, revoked = await asyncio.gather(held.areport(str(report.id)), held.arevoke(report.id, by="ada", reason="no"))

    assert (found.steps[0].key, revoked.state, desk.booked) == (report.steps[0].key, SagaState.COMPENSATED, [])
    await in_the_log(folder, report.id, SagaState.COMMITTED)


async def test_a_saga_that_is_terminated_after_that_answer_stays_committed(held: Countermand, desk: Desk) -> None:
    report, client = (await held.wrap(desk.agent("book:a")).ainvoke(GO)).report, await held.client()
    await client.get_workflow_handle(report.id).terminate()

    async def logged() -> bool:
        await sweep(client, SweepInput(saga_id=report.id))
        return bool(entries_of(held.settings.state_folder, report.id))

    await until(logged)
    assert ((await held.areport(str(report.id))).state, desk.booked) == (SagaState.COMMITTED, ["a"])


async def test_an_application_that_exits_after_its_commit_has_logged_it(
    temporal_local: Client, tmp_path: Path, desk: Desk
) -> None:
    async with Countermand(name="short", settings=settings_for(temporal_local, tmp_path)) as sagas:
        report = (await sagas.wrap(desk.agent("book:a")).ainvoke(GO)).report

    assert entries_of(tmp_path, report.id)[-1].kind == "close"


async def test_the_report_of_a_saga_that_has_ended_needs_no_worker(
    temporal_local: Client, tmp_path: Path, desk: Desk
) -> None:
    async with Countermand(name=uuid.uuid4().hex, settings=settings_for(temporal_local, tmp_path)) as sagas:
        report = (await sagas.wrap(desk.agent("book:a")).ainvoke(GO)).report
        client = await sagas.client()
        await client.get_workflow_handle(report.id, result_type=RawValue).result()

    assert await writers_report(client, await locate(client, report.id)) == report
