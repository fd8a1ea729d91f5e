"""SIGKILL around each call of a user's agent: it ends complete, undone or in doubt, and never with a second effect."""

import asyncio
import json
import os
import random
import signal
import sys
from collections import Counter
from collections.abc import AsyncGenerator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from itertools import product
from pathlib import Path
from typing import Any

import pytest
from temporalio.client import Client

from countermand import Countermand, SagaRolledBack, SagaState
from countermand.operations import settled
from countermand.saga.workflows.messages import TransactionResult
from countermand.settings import Settings
from countermand.testing import until
from tests.support.audit.audited_sagas import entries_of, in_the_log
from tests.support.own_graphs import settings_for
from tests.system.application import chat_app, forking_app, killed_app, script_app
from tests.system.application.killed_app import Case

CASES = [
    Case(tool, call, moment, *ending)
    for tool, call, moment, ending in product(
        ("bare", "probed", "keyed", "resent"),
        ("flight", "hotel"),
        ("before", "begun", "landed", "after"),
        # "exit" loses every checkpoint of the run, which "async" does only by chance.
        ((None, False), ("async", False), ("async", True), ("exit", True)),
    )
]
SAMPLE = [
    Case("bare", "hotel", "landed", "async", resumed=True),
    Case("bare", "flight", "after", None, resumed=False),
    Case("probed", "hotel", "begun", "async", resumed=False),
    Case("probed", "flight", "landed", "exit", resumed=True),
    Case("probed", "hotel", "begun", "async", resumed=True),
    Case("keyed", "hotel", "before", "async", resumed=True),
    Case("keyed", "hotel", "landed", "async", resumed=True),
    Case("resent", "hotel", "landed", None, resumed=False),
]
"""Each kind of tool, call, moment and checkpoint, and each ending."""


@asynccontextmanager
async def _module(
    settings: Settings, *arguments: str
) -> AsyncGenerator[tuple[asyncio.StreamWriter, asyncio.StreamReader]]:
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        *arguments,
        stdin=pipe,
        stdout=pipe,
        env=os.environ | settings.environment,
        cwd=Path(__file__).parents[3],
    )
    assert process.stdin
    assert process.stdout
    try:
        yield process.stdin, process.stdout
    finally:
        if process.returncode is None:
            process.terminate()
        await process.communicate()


async def _kill(victims: tuple[asyncio.StreamWriter, asyncio.StreamReader], case: Case, folder: Path) -> None:
    await asyncio.to_thread(folder.mkdir)
    victims[0].write(json.dumps([str(folder), *case]).encode() + b"\n")
    assert int(await victims[1].readline()) == -signal.SIGKILL, case


def _things(folder: Path, pattern: str) -> list[str]:
    return sorted(path.name.partition(".")[0] for path in folder.glob(pattern))


async def _judge(client: Client, case: Case, folder: Path) -> str:
    states: set[SagaState] = set()
    async for saga in client.list_workflows(f"SagaUser = '{case.name}' AND WorkflowType = 'ApplicationSaga'"):
        ended: TransactionResult = await client.get_workflow_handle(saga.id, result_type=TransactionResult).result()
        states.add((await settled(client, ended.report)).state)
    booked, made = _things(folder, "*.booked"), _things(folder, "*.booked*")
    if case.tool == "bare" and case.moment in {"begun", "landed"}:
        assert (states, booked) == ({SagaState.NEEDS_ATTENTION}, [case.call] * (case.moment == "landed")), case
        return "in doubt"
    if case.resumed and case.durability == "async" and case.moment in {"begun", "landed"}:
        assert (states, made) == ({SagaState.COMMITTED}, ["flight", "hotel"]), f"the call was not adopted: {case}"
    # Only a run whose first saga was undone completely may start over.
    assert len(made) == len(set(made)) or states == {SagaState.COMPENSATED, SagaState.COMMITTED}, case
    if SagaState.COMMITTED in states:
        assert (booked, case.resumed) == (["flight", "hotel"], True), case
        return "complete"
    assert (booked, states - {SagaState.COMPENSATED}) == ([], set()), case
    return "undone"


@pytest.mark.gate
async def test_the_report_is_true_after_every_kill(temporal_local: Client, tmp_path: Path, full: bool) -> None:
    settings, cases = settings_for(temporal_local, tmp_path), CASES if full else SAMPLE

    def resume(case: Case) -> None:
        with suppress(SagaRolledBack):
            killed_app.run(survivor, case, tmp_path / case.name, resume=True)

    async with (
        _module(settings, killed_app.__name__) as victims,
        Countermand(*killed_app.sagas.tools.declared, name="killed", settings=settings) as survivor,
    ):
        with ThreadPoolExecutor(len(cases)) as threads:
            resumes: list[asyncio.Future[None]] = []
            for case in cases:
                await _kill(victims, case, tmp_path / case.name)
                if case.resumed:
                    resumes.append(asyncio.wrap_future(threads.submit(resume, case)))
            await asyncio.gather(*resumes)
        endings = Counter([await _judge(temporal_local, case, tmp_path / case.name) for case in cases])

    print(endings)  # noqa: T201 - the figures in the guide
    assert endings.keys() == {"complete", "undone", "in doubt"}


async def test_a_killed_script_continues_without_repeating_a_call(temporal_local: Client, tmp_path: Path) -> None:
    settings = settings_for(temporal_local, tmp_path)
    async with Countermand(name="scripts", settings=settings) as survivor:
        async with _module(settings, script_app.__name__, str(tmp_path)) as (_, output):
            await output.read()
        assert len(_things(tmp_path, "*.booked")) == 2
        await asyncio.to_thread(script_app.run, survivor, str(tmp_path), resume=True)

    assert (len(_things(tmp_path, "*.booked")), _things(tmp_path, "*.cancelled")) == (3, [])


async def test_after_edits_and_kills_the_provider_has_exactly_the_branchs_effects(
    temporal_local: Client, tmp_path: Path, full: bool
) -> None:
    settings, chance, seen = settings_for(temporal_local, tmp_path), random.Random(54), Counter[str]()  # noqa: S311

    def act(*action: Any) -> None:
        with suppress(LookupError, SagaRolledBack):
            chat.act(*action)

    def agrees() -> bool:
        return sorted(map(str, tmp_path.glob("*.rented"))) == chat.known_effects

    # Another test's module has a tool named ``rent`` too, so this process would register neither by itself.
    survivor = Countermand(chat_app.rent, chat_app.rent_if_approved, name="chat", settings=settings)
    async with _module(settings, chat_app.__name__) as victims, survivor:
        with chat_app.open_chat(survivor, tmp_path) as chat:
            for no in range(60 if full else 6):
                calls = chance.choices(["rent", "rent_if_approved", "!"], [6, 1, 1], k=chance.randint(1, 2))
                text = " ".join(
                    call if call == "!" else f"{call}:{tmp_path}/{no}-{at}.rented" for at, call in enumerate(calls)
                )
                action = [chance.choice(["say", "say", "edit", "regenerate", "approve"]), text, chance.randrange(100)]
                if no % 3 == 2:
                    victims[0].write(json.dumps([str(tmp_path), chance.randrange(4), *action]).encode() + b"\n")
                    code = int(await victims[1].readline())
                    assert code in {0, -signal.SIGKILL}
                    seen["kills"] += code != 0
                    # A thread learns of a crash with its next message.
                    action = ["say", "", 0]
                await asyncio.to_thread(act, *action)
                await until(lambda: asyncio.to_thread(agrees))
                seen[str(action[0])] += 1

    print(seen)  # noqa: T201 - the figures in the guide
    assert seen["kills"]


async def test_the_worker_command_undoes_what_a_dead_process_left(temporal_local: Client, tmp_path: Path) -> None:
    settings, case = settings_for(temporal_local, tmp_path), Case("bare", "hotel", "after", "sync", resumed=False)
    async with _module(settings, killed_app.__name__) as victims:
        await _kill(victims, case, tmp_path / "case")

    async with _module(settings, "countermand", "worker", f"{killed_app.__name__}:sagas"):
        assert await _judge(temporal_local, case, tmp_path / "case") == "undone"


async def test_a_commit_is_logged_although_its_process_dies_before_the_append(
    temporal_local: Client, tmp_path: Path
) -> None:
    settings = settings_for(temporal_local, tmp_path)
    async with _module(settings, killed_app.__name__, str(tmp_path / "flight")) as (_, output):
        saga_id = (await output.read()).decode().strip()
    assert entries_of(tmp_path, saga_id) == []

    async with _module(settings, "countermand", "worker", f"{killed_app.__name__}:sagas"):
        await in_the_log(tmp_path, saga_id, SagaState.COMMITTED)

    assert _things(tmp_path, "*.booked") == ["flight"]


async def test_another_process_undoes_for_the_right_tenant(temporal_local: Client, tmp_path: Path) -> None:
    settings, bookings = settings_for(temporal_local, tmp_path), tmp_path / "bookings"
    bookings.mkdir()
    (bookings / "public").touch()
    async with _module(settings, forking_app.__name__, str(bookings)) as (_, output):
        *saga_ids, late = (await output.read()).decode().splitlines()

    async with _module(settings, "countermand", "worker", f"{forking_app.__name__}:sagas"):
        handles = (temporal_local.get_workflow_handle(saga_id, result_type=TransactionResult) for saga_id in saga_ids)
        states = [(await handle.result()).report.state for handle in handles]

    assert "connect only after the fork" in late
    assert _things(bookings, "*") == ["public"]
    assert states == [SagaState.COMPENSATED, SagaState.COMPENSATED]
