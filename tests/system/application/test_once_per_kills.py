"""Requests that are delivered 1 to 5 times to processes that are killed: one effect, or none and a true report."""

import asyncio
import os
import random
import sys
from collections import Counter
from pathlib import Path

from temporalio.client import Client

from countermand import Countermand, SagaState
from countermand.operations import settled
from countermand.saga.history.temporal_queries import if_found
from countermand.saga.workflows.messages import TransactionResult
from tests.support.own_graphs import settings_for
from tests.system.application import refunding_app


def _request(folder: Path, orders: int) -> None:
    """The deliveries of an order are close to each other, so that some overlap."""
    folder.mkdir()
    chance = random.Random(54)  # noqa: S311
    for order in range(orders):
        for delivery in range(chance.randint(1, 5)):
            (folder / f"{order + chance.randrange(4):04}-{delivery}.{order}.request").touch()


def _files(folder: Path, order: int, kind: str) -> list[Path]:
    return [*folder.glob(f"{order}.*.{kind}")]


async def _judge(client: Client, folder: Path, order: int) -> str:
    sagas = [
        client.get_workflow_handle(saga.name.split(".")[1], result_type=TransactionResult)
        for saga in _files(folder, order, "saga")
    ]
    reports = [await settled(client, ended.report) for saga in sagas if (ended := await if_found(saga.result()))]
    refunds, states = _files(folder, order, "refunded"), {report.state for report in reports}
    committed = [step for report in reports if report.state is SagaState.COMMITTED for step in report.steps]
    assert len(refunds) <= 1, order
    assert {answer.readlink() for answer in _files(folder, order, "answer")} <= {*refunds}, order
    if committed:
        assert (len(refunds), sum(not step.repeated for step in committed)) == (1, 1), order
        return "once"
    assert not refunds or SagaState.NEEDS_ATTENTION in states, order
    return "in doubt" if SagaState.NEEDS_ATTENTION in states else "none"


async def test_each_action_has_its_effect_once(temporal_local: Client, tmp_path: Path, full: bool) -> None:
    settings, folder, orders = settings_for(temporal_local, tmp_path), tmp_path / "provider", 200 if full else 6
    _request(folder, orders)

    async with Countermand(
        refunding_app.bare_refund, refunding_app.probed_refund, name=refunding_app.NAME, settings=settings
    ):
        victims = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", refunding_app.__name__, str(folder)),
            stdout=asyncio.subprocess.PIPE,
            env=os.environ | settings.environment,
            cwd=Path(__file__).parents[3],
        )
        kills = int((await victims.communicate())[0])
        endings = Counter([await _judge(temporal_local, folder, order) for order in range(orders)])

    print(endings, f"{kills} kills")  # noqa: T201 - the figures of a run
    assert endings["once"]
