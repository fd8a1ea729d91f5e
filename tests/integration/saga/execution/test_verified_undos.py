# ruff: noqa: ARG005, PLW0108 - an undo asks for its values by the names of its parameters
"""An undo counts once its effect is gone, and a report says how that is known."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

import pytest
import stripe
from langchain_core.messages import ToolMessage
from langchain_core.tools import ToolException, tool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import tools_condition
from pydantic import BaseModel

from countermand import (
    Countermand,
    PartlyDone,
    Pending,
    SagaRolledBack,
    SagaState,
    ToolRefused,
    UndoResult,
    compensable,
)
from countermand.operations import settled
from countermand.runtime.databases import log_location
from countermand.saga.audit.database import read_log
from countermand.saga.audit.entries import UndoEntry
from countermand.saga.audit.receipt_checks import read_leaf
from countermand.saga.model.reports import ResidualStatus
from countermand.tools import ToolDeclarationError
from tests.support.declarations import RAISES
from tests.support.own_graphs import GO, THREAD, Desk, Scripted
from tests.support.rollbacks import rolled_back_after

PROMPT = timedelta(milliseconds=300)


@dataclass
class Cloud:
    """Its first deletes give the ``answers`` and have no effect; its first reads give the ``stale`` ones."""

    answers: list[object]
    stale: list[bool]
    servers: set[str] = field(default_factory=set[str])
    deletes: int = 0

    def start(self, name: str) -> str:
        self.servers.add(name)
        return name

    def delete(self, name: str) -> object:
        self.deletes += 1
        return self.answers.pop(0) if self.answers else self.servers.discard(name)

    def find(self, name: str) -> bool:
        return self.stale.pop(0) if self.stale else name in self.servers


NOT_FOUND = UndoResult(effective=False)


@pytest.mark.parametrize(
    ("answers", "stale", "deletes"),
    [
        pytest.param([], [], 1, id="consistent"),
        pytest.param([NOT_FOUND], [], 2, id="an early 404"),
        pytest.param([{"Errors": [{"Code": "SlowDown"}]}], [], 2, id="200 with errors"),
        pytest.param([], [True, True], 1, id="still visible"),
        pytest.param([None], [], 2, id="a success without effect"),
        pytest.param([None], [False, False], 2, id="not visible yet"),
    ],
)
async def test_an_undo_counts_once_the_probe_no_longer_finds_the_effect(
    sagas: Countermand, answers: list[object], stale: list[bool], deletes: int
) -> None:
    cloud = Cloud(answers, [])
    start = compensable(
        undo=lambda call: cloud.delete(call.args["name"]),
        undo_by="id",
        probe=lambda call: cloud.find(call.args["name"]),
        lands_within=PROMPT,
        visible_within=PROMPT,
        refusals=(ToolRefused,),
    )(cloud.start)

    rolled_back = rolled_back_after(sagas, lambda: start("web"), lambda: cloud.stale.extend(stale))
    report = await settled(await sagas.client(), rolled_back)

    assert (report.state, cloud.servers, cloud.deletes) == (SagaState.COMPENSATED, set(), deletes)
    assert [step.verified for step in report.steps] == [True]


async def test_a_lagging_probe_does_not_hide_the_effect_of_a_presumed_refusal(sagas: Countermand) -> None:
    cloud = Cloud([NOT_FOUND], [False])

    @compensable(
        undo=lambda call: cloud.delete(call.key),
        undo_by="key",
        probe=lambda call: cloud.find(call.key),
        probe_by="key",
        lands_within=PROMPT,
        visible_within=PROMPT,
        refusals=(ToolRefused,),
    )
    def start(idempotency_key: str) -> str:
        cloud.start(idempotency_key)
        raise ToolException("no address is left")

    report = await settled(await sagas.client(), rolled_back_after(sagas, start))

    assert (report.state, cloud.servers) == (SagaState.COMPENSATED, set())


async def test_nor_one_that_a_pending_undo_has_missed(sagas: Countermand) -> None:
    accepted = Pending(reference="job", deadline=timedelta(minutes=1), poll_after=timedelta(milliseconds=10))
    cloud = Cloud([accepted, None], [])
    start = compensable(
        undo=lambda call: cloud.delete(call.args["name"]),
        undo_by="reference",
        # It shows the server only after the look that follows the undo.
        probe=lambda call: not cloud.answers and next(looks, True) and cloud.find(call.args["name"]),
        lands_within=PROMPT,
        visible_within=PROMPT,
        refusals=(ToolRefused,),
    )(cloud.start)
    looks = iter([False])

    report = await settled(await sagas.client(), rolled_back_after(sagas, lambda: start("web")))

    assert (report.state, cloud.servers) == (SagaState.COMPENSATED, set())


async def test_nothing_to_undo_is_checked_again_without_a_probe(sagas: Countermand) -> None:
    cloud = Cloud([NOT_FOUND], [])
    start = compensable(
        undo=lambda call: cloud.delete(call.args["name"]),
        undo_by="id",
        lands_within=PROMPT,
        visible_within=PROMPT,
        refusals=(ToolRefused,),
    )(cloud.start)

    first = rolled_back_after(sagas, lambda: start("web"))
    report = await settled(await sagas.client(), first)

    assert (first.state, report.state, cloud.servers) == (SagaState.COMPENSATING, SagaState.COMPENSATED, set())
    assert [step.verified for step in report.steps] == [False]


def test_reports_and_the_audit_log_tell_a_verified_undo_from_one_that_returned(sagas: Countermand, desk: Desk) -> None:
    cloud = Cloud([], [])
    start = compensable(
        undo=lambda call: cloud.delete(call.args["name"]),
        probe=lambda call: cloud.find(call.args["name"]),
        refusals=(ToolRefused,),
    )(cloud.start)

    report = rolled_back_after(sagas, lambda: desk.book("seat"), lambda: start("web"))

    with read_log(log_location(sagas.settings)) as log:
        entries = read_leaf(log.leaves_of(report.id)[0]).entries
    assert [entry.verified for entry in entries if isinstance(entry, UndoEntry)] == [True, False]
    assert [step.verified for step in sagas.report(report.id).steps] == [False, True]


class Trips:
    """Books items one by one, and has no cars."""

    def __init__(self) -> None:
        self.booked: dict[str, list[str]] = {}

    def book(self, trip: str, items: str) -> None:
        for item in items.split("+"):
            if item == "car":
                raise ToolException("no cars left")
            self.booked.setdefault(trip, []).append(item)

    def cancel(self, trip: str) -> None:
        self.booked.pop(trip, None)

    def tool(self, style: str) -> Any:
        def by_key(what: str, idempotency_key: str) -> None:
            self.book(idempotency_key, what)

        def says_so(what: str) -> None:
            try:
                self.book("t1", what)
            except ToolException as error:
                raise PartlyDone(str(error), result={"id": "t1"}) from error

        def times_out(what: str) -> None:
            with suppress(ToolException):
                self.book("t1", what)
            raise PartlyDone("no answer", result={"id": "t1"}) from TimeoutError()

        if style == "by_key":
            return compensable(undo=lambda call: self.cancel(call.key), undo_by="key", **RAISES)(by_key)
        function = {"says_so": says_so, "times_out": times_out}[style]
        return compensable(undo=lambda call: self.cancel(call.result["id"]), refusals=(ToolRefused,))(function)


@pytest.mark.parametrize("style", ["by_key", "says_so"])
def test_a_call_that_is_partly_done_is_undone_and_refused(sagas: Countermand, desk: Desk, style: str) -> None:
    trips = Trips()
    agent = desk.agent(f"{style}:flight+car", "book:seat", tools=[trips.tool(style)])

    result = sagas.wrap(agent, rollback="on_error").invoke(GO)

    assert (trips.booked, desk.booked) == ({}, ["seat"])
    assert (result["messages"][2].status, "no cars left" in result["messages"][2].text) == ("error", True)


def test_the_rest_of_such_a_call_may_stay_in_doubt(sagas: Countermand, desk: Desk) -> None:
    trips = Trips()

    report = rolled_back_after(sagas, lambda: desk.book("seat"), lambda: trips.tool("times_out")("flight+car"))

    assert (trips.booked, desk.booked) == ({}, [])
    assert [residual.status for residual in report.residuals] == [ResidualStatus.IN_DOUBT]


class Charge(BaseModel):
    id: str


class CardCharge(Charge):
    last4: str = "4242"


def test_the_calling_process_undoes_with_the_very_result(sagas: Countermand) -> None:
    returned, undone = CardCharge(id="c1"), list[object]()

    @compensable(undo=lambda call: undone.append(type(call.result)), **RAISES)
    def charge() -> Charge:
        return returned

    assert (rolled_back_after(sagas, charge).state, undone) == (SagaState.COMPENSATED, [CardCharge])


class Handle:
    """Has no conversion to data."""

    def __init__(self, name: str, padding: int = 0) -> None:
        self.name, self.padding = name, padding

    def __repr__(self) -> str:
        return "x" * self.padding


@pytest.mark.parametrize("padding", [0, 3_000_000], ids=["no data", "too large"])
def test_the_calling_process_undoes_with_a_result_that_it_could_not_record(
    sagas: Countermand, desk: Desk, padding: int, caplog: pytest.LogCaptureFixture
) -> None:
    cloud = Cloud([], [])

    @compensable(undo=lambda call: cloud.delete(call.result.name), **RAISES)
    def start(name: str) -> Handle:
        return Handle(cloud.start(name), padding)

    report = rolled_back_after(sagas, lambda: desk.book("seat"), lambda: start("web"))

    assert (report.state, cloud.servers, desk.booked) == (SagaState.COMPENSATED, set(), [])
    assert "return JSON" in caplog.text


class Table:
    """Behaves like a DataFrame of pandas: ``to_dict`` returns its columns, and it has no truth value."""

    shape = (1, 2)

    def to_dict(self) -> dict[str, dict[int, object]]:
        return {"name": {0: "web"}, "error": {0: None}}

    def __bool__(self) -> bool:
        raise ValueError("The truth value of a DataFrame is ambiguous.")

    def __eq__(self, other: object) -> Any:
        return self

    __hash__: Any = None


def test_a_table_is_neither_an_error_nor_recorded_as_its_columns(
    sagas: Countermand, caplog: pytest.LogCaptureFixture
) -> None:
    table, undone = Table(), list[int]()

    @compensable(undo=lambda call: undone.append(id(call.result)), **RAISES)
    def insert() -> Table:
        return table

    report = rolled_back_after(sagas, insert)

    assert (report.state, [step.outcome for step in report.steps]) == (SagaState.COMPENSATED, ["done"])
    assert (undone, "return JSON" in caplog.text) == ([id(table)], True)


def test_a_refund_that_stripe_returns_as_failed_has_not_undone(sagas: Countermand) -> None:
    statuses = ["succeeded", "failed"]

    @compensable(
        undo=lambda _: stripe.Refund.construct_from({"id": "re_1", "status": statuses.pop()}, None),
        undo_by="id",
        refusals=(ToolRefused,),
    )
    def charge() -> str:
        return "pi_1"

    assert (rolled_back_after(sagas, charge).state, statuses) == (SagaState.COMPENSATED, [])


def scribbler(notes: list[str]) -> list[Any]:
    @tool(description="Write a note.")
    def write_note(what: str) -> None:
        notes.append(what)

    @tool(description="Read the notes.")
    def get_notes() -> list[str]:
        return notes

    return [write_note, get_notes]


@pytest.mark.parametrize(
    "script", [("write_note:a", "book:seat", "book:lost"), ("book:seat", "book:car", "write_note:a")]
)
def test_a_rollback_names_the_undeclared_tools_that_ran(sagas: Countermand, desk: Desk, script: tuple[str]) -> None:
    agent = desk.agent("get_notes:", *script, tools=scribbler([]))

    result = sagas.wrap(agent, reads=["get_*"], on_rollback="return").invoke(GO)

    notice, report = result["messages"][-1].text, sagas.report(result)
    assert ("Other changes" in notice, "Nothing remains" in notice, "note" in notice) == (True, False, False)
    assert report is not None
    assert [each.cause and each.cause.undeclared for each in (report, sagas.report(report.id))] == 2 * [("write_note",)]


def test_so_does_a_run_that_was_interrupted_before_its_first_step(sagas: Countermand, desk: Desk) -> None:
    script = ("write_note:a", "book:seat", "book:car")
    agent = desk.agent(*script, tools=scribbler([]), checkpointer=InMemorySaver())
    agent = sagas.wrap(agent, on_rollback="return")
    agent.invoke(GO, THREAD, interrupt_after=["tools"])

    result = agent.invoke(None, THREAD)

    report = sagas.report(result)
    assert "Other changes" in result["messages"][-1].text
    assert (report and report.cause and report.cause.undeclared) == ("write_note",)


def with_plain_functions(desk: Desk, notes: list[str], *script: str) -> Any:
    """An agent whose hand-written tool node calls functions, of which only ``book`` is declared."""

    def write_and_fail(what: str) -> None:
        notes.append(what)
        raise OSError("the disk is full")

    functions: dict[str, Callable[..., object]] = {
        "write_and_fail": write_and_fail,
        "book": desk.book,
        "write_note": lambda what: notes.append(what),
        "get_notes": lambda what: notes,
    }
    model = Scripted(script=script)

    def think(state: MessagesState) -> MessagesState:
        return {"messages": [model.invoke(state["messages"])]}

    def act(state: Any) -> MessagesState:
        (call,) = state["messages"][-1].tool_calls
        result = functions[call["name"]](**call["args"])
        return {"messages": [ToolMessage(str(result), tool_call_id=call["id"])]}

    graph = StateGraph(MessagesState).add_node(think).add_node("tools", act, input_schema=MessagesState)
    graph.add_edge(START, "think").add_conditional_edges("think", tools_condition).add_edge("tools", "think")
    return graph.compile(checkpointer=InMemorySaver())


def test_a_rollback_names_a_plain_function_that_a_node_has_called(sagas: Countermand, desk: Desk) -> None:
    notes: list[str] = []
    graph = with_plain_functions(desk, notes, "get_notes:a", "write_note:a", "book:seat", "!")
    agent = sagas.wrap(graph, reads=["get_*"])

    with pytest.raises(SagaRolledBack, match="the model is down"):
        agent.invoke(GO, THREAD)

    report = sagas.report(agent, THREAD)
    assert (notes, desk.booked) == (["a"], [])
    assert report is not None
    assert report.cause is not None
    assert report.cause.undeclared == ("write_note",)


def test_a_rollback_names_a_plain_function_whose_node_has_failed(sagas: Countermand, desk: Desk) -> None:
    notes: list[str] = []
    agent = sagas.wrap(with_plain_functions(desk, notes, "book:seat", "write_and_fail:a"))

    with pytest.raises(SagaRolledBack, match="the disk is full"):
        agent.invoke(GO, THREAD)

    report = sagas.report(agent, THREAD)
    assert (notes, desk.booked) == (["a"], [])
    assert report is not None
    assert report.cause is not None
    assert report.cause.undeclared == ("write_and_fail",)


def test_a_plain_function_is_refused_before_its_node_calls_it(sagas: Countermand, desk: Desk) -> None:
    notes: list[str] = []
    graph = with_plain_functions(desk, notes, "get_notes:a", "book:seat", "write_note:a")

    with pytest.raises(ToolDeclarationError, match="'write_note' is not declared"):
        sagas.wrap(graph, reads=["get_notes"], undeclared="refuse").invoke(GO, THREAD)

    assert (notes, desk.made, desk.booked) == ([], ["seat"], [])


def test_a_name_that_a_model_has_made_up_is_no_undeclared_tool(sagas: Countermand, desk: Desk) -> None:
    agent = sagas.wrap(desk.agent("bok:seat", "book:seat", "book:car"), undeclared="refuse", on_rollback="return")

    assert "Nothing remains in effect." in agent.invoke(GO)["messages"][-1].text
    assert desk.made[0] == "seat"


def test_undeclared_tools_can_be_refused(sagas: Countermand, desk: Desk) -> None:
    notes: list[str] = []
    agent = desk.agent("get_notes:", "book:seat", "write_note:a", tools=scribbler(notes))

    with pytest.raises(ToolDeclarationError, match="'write_note' is not declared"):
        sagas.wrap(agent, reads=["get_notes"], undeclared="refuse").invoke(GO)

    assert (notes, desk.made, desk.booked) == ([], ["seat"], [])
