"""An update that changes nothing counts as done without its response, and its late request harms nobody."""

import threading
import uuid
from collections.abc import Generator
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import pytest

from countermand import Countermand, SagaRolledBack, restorable
from countermand.operations import settled
from tests.support.own_graphs import simulated_settings


class Ticket:
    """Its first request to set the status that it has gets no response, and lands a second later."""

    def __init__(self) -> None:
        self.fields = {"status": "open"}
        self.late_request = threading.Timer(1, lambda: self.fields.update(self._delayed))

        @restorable(
            read=lambda _: self.fields,
            write=lambda call: self.fields.update(call.value),
            sets=lambda call: call.args,
            locks=uuid.uuid4().hex,
            lands_within=timedelta(seconds=2),
            visible_within=timedelta(),
        )
        def set_status(status: str) -> None:
            if status == self.fields["status"]:
                self._delayed = {"status": status}
                self.late_request.start()
                raise TimeoutError
            self.fields["status"] = status

        self.set_status = set_status

    @property
    def final_status(self) -> str:
        self.late_request.join()
        return self.fields["status"]


@pytest.fixture
def sagas(tmp_path: Path) -> Generator[Countermand]:
    settings = simulated_settings(tmp_path).model_copy(update={"recovery_seconds": 0})
    with Countermand(settings=settings, name=uuid.uuid4().hex) as application:
        yield application


@pytest.mark.parametrize("runs", [[["open"]], [["open", "closed"]], [["open"], ["closed"]]], ids=str)
def test_its_run_commits_and_the_next_update_outlasts_its_request(sagas: Countermand, runs: list[list[str]]) -> None:
    ticket = Ticket()

    for statuses in runs:
        with sagas.transaction() as saga:
            for status in statuses:
                ticket.set_status(status)
        assert saga.report.state == "committed"

    assert ticket.final_status == runs[-1][-1]


async def test_an_earlier_update_is_restored_only_after_its_request(sagas: Countermand) -> None:
    ticket = Ticket()

    with suppress(SagaRolledBack):
        async with sagas.transaction() as saga:
            await ticket.set_status.ainvoke({"status": "closed"})
            await ticket.set_status.ainvoke({"status": "closed"})
            raise LookupError
    report = await settled(await sagas.client(), saga.report)

    assert [step.outcome for step in report.steps] == ["done", "done"]
    assert (report.state, ticket.final_status) == ("compensated", "open")
