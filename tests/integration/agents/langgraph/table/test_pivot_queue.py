"""An irreversible call waits until a parallel task has corrected its refused call, and is not made without that."""

import asyncio
import threading
import time
from contextlib import suppress
from typing import Any

import pytest
from langchain_core.tools import ToolException
from langgraph.func import task
from langgraph.graph import START, MessagesState, StateGraph

from countermand import Countermand, SagaReport, SagaRolledBack, StepContext, ToolRefused, compensable, irreversible
from countermand.saga.history.load import STATUS
from countermand.testing.servers import until
from tests.support.declarations import RAISES
from tests.support.own_graphs import GO, Desk, chain, with_deadline


class Trip:
    """One task tries its vehicles in turn. The other sends an e-mail, ``during`` the first refusal or after it."""

    def __init__(self, sagas: Countermand, vehicles: str, *, during: bool, outbox: bool = False) -> None:
        self.desk = Desk()
        self.has_tried_mail = threading.Event()
        self._vehicles = vehicles.split()
        self._may_mail = threading.Event()

        @compensable(undo=lambda call: self.desk.cancel(call.result), alternatives=["what"], **RAISES)
        def book(what: str, step: StepContext) -> dict[str, int]:
            async def has_mail() -> bool:
                saga = (await sagas.client()).get_workflow_handle(step.saga_id)
                report = await saga.query(STATUS, result_type=SagaReport)
                return any(each.tool == "mail" for each in report.steps)

            if during:
                self._may_mail.set()
                asyncio.run(until(has_mail))
            return self.desk.reserve(what)

        @irreversible(approval="never", refusals=(), outbox=outbox)
        def mail() -> None:
            self.desk.reserve("mail")

        self._book = book
        self._mail = mail
        sagas.add(book, mail)

    def travel(self, _state: object = None) -> None:
        for vehicle in self._vehicles:
            if vehicle == "!":
                raise LookupError("the task has failed")
            if vehicle == "wait":
                assert self.has_tried_mail.wait(20)
            with suppress(ToolException):
                self._book.invoke({"what": vehicle})
            if not self._may_mail.is_set():
                self._may_mail.set()
                # As long as a model may take to choose again.
                self.has_tried_mail.wait(0.5)

    def tell(self, _state: object = None) -> None:
        assert self._may_mail.wait(20)
        try:
            self._mail.invoke({})
        finally:
            self.has_tried_mail.set()

    def in_tasks(self) -> Any:
        def node(_state: object) -> None:
            for future in [task(self.travel)(), task(self.tell)()]:
                future.result()

        return chain(node)

    def in_nodes(self) -> Any:
        builder: Any = StateGraph(MessagesState).add_node(self.travel).add_node(self.tell)
        return builder.add_edge(START, "travel").add_edge(START, "tell").compile()


@pytest.fixture
def own_sagas(sagas: Countermand, request: pytest.FixtureRequest) -> Any:
    with with_deadline(sagas, getattr(request, "param", 30)) as own:
        yield own


@pytest.mark.parametrize("graph", [Trip.in_tasks, Trip.in_nodes])
@pytest.mark.parametrize("during", [True, False])
@pytest.mark.parametrize("vehicles", ["car van", "car car van"])
def test_the_call_is_made_after_the_correction(
    own_sagas: Countermand, graph: Any, vehicles: str, *, during: bool
) -> None:
    trip = Trip(own_sagas, vehicles, during=during)

    own_sagas.wrap(graph(trip)).invoke(GO)

    assert trip.desk.made == ["van", "mail"]
    assert trip.desk.booked == ["mail", "van"]


def test_so_is_a_call_in_the_outbox(own_sagas: Countermand) -> None:
    trip = Trip(own_sagas, "car van", during=True, outbox=True)

    own_sagas.wrap(trip.in_tasks()).invoke(GO)

    assert trip.desk.booked == ["mail", "van"]


@pytest.mark.parametrize("during", [True, False])
@pytest.mark.parametrize("vehicles", ["car", "car car", "car !"])
def test_the_call_is_not_made_without_a_correction(own_sagas: Countermand, vehicles: str, *, during: bool) -> None:
    trip = Trip(own_sagas, vehicles, during=during)

    with pytest.raises((SagaRolledBack, ToolRefused, LookupError)):
        own_sagas.wrap(trip.in_tasks()).invoke(GO)

    assert trip.desk.made == []


@pytest.mark.parametrize("own_sagas", [2], indirect=True)
def test_a_task_that_waits_for_the_irreversible_call_is_no_deadlock(own_sagas: Countermand) -> None:
    trip = Trip(own_sagas, "car wait", during=False)

    with pytest.raises(ToolRefused, match="a parallel call is still refused"):
        own_sagas.wrap(trip.in_tasks()).invoke(GO)

    assert "mail" not in trip.desk.made
    assert trip.desk.booked == []


def test_two_tasks_with_refusals_do_not_wait_for_each_other(sagas: Countermand, desk: Desk) -> None:
    are_refused = threading.Barrier(2, timeout=20)

    @irreversible(approval="never", refusals=())
    def mail() -> None:
        desk.reserve("mail")

    @task
    def travel() -> None:
        with suppress(ToolException):
            desk.book.invoke({"what": "car"})
        are_refused.wait()
        with suppress(ToolRefused):
            mail.invoke({})

    def node(_state: object) -> None:
        for future in [travel(), travel()]:
            future.result()

    began = time.monotonic()
    with suppress(SagaRolledBack):
        sagas.wrap(chain(node)).invoke(GO)

    assert desk.made == []
    assert time.monotonic() - began < 25, "a call has waited until its deadline"
