"""A customer reads a plain notice with a reference; the text of an exception is for operators."""

import os
from contextlib import suppress
from typing import Any

import pytest
from langchain.agents import create_agent
from langchain_core.messages import ToolMessage
from langchain_core.tools import ToolException
from langgraph.graph import MessagesState

from countermand import (
    Call,
    Countermand,
    Principal,
    SagaRolledBack,
    ToolRefused,
    compensable,
    read_only,
)
from countermand.runtime.databases import log_location
from countermand.saga.audit.database import read_log
from countermand.saga.audit.receipt_checks import read_leaf
from countermand.saga.model.ids import short_reference
from countermand.saga.model.masking import SECRET
from countermand.saga.model.tool_descriptor import describe_undo
from countermand.servers.web.saga_detail import read_view
from countermand.testing import ScriptCall, ScriptedModel, ScriptStep, until
from tests.support.declarations import RAISES
from tests.support.models.clerk import clerk_with
from tests.support.own_graphs import GO, Desk, Scripted, asks, chain, says

INTERNAL = "table customers is locked"
KEY = "sk-live_" + "0" * 24


def fail_to_release(_call: Call) -> None:
    raise ToolRefused(INTERNAL)


@compensable(undo=fail_to_release, refusals=(ToolRefused,))
def hold_seat() -> str:
    """Hold a seat."""
    return "held"


@compensable(undo=lambda _: None, refusals=(ToolRefused,))
def crash_booking() -> str:
    """Book a seat."""
    raise RuntimeError(INTERNAL)


@read_only
def crash_search() -> str:
    """Find seats."""
    raise RuntimeError(INTERNAL)


def in_the_graph(_state: MessagesState) -> dict[str, Any]:
    raise RuntimeError(INTERNAL)


def in_a_tool(_state: MessagesState) -> dict[str, Any]:
    return {"messages": [crash_booking()]}


def in_an_undo(_state: MessagesState) -> dict[str, Any]:
    hold_seat()
    raise RuntimeError


@pytest.mark.real_temporal
@pytest.mark.parametrize("node", [in_the_graph, in_a_tool, in_an_undo])
async def test_only_operators_read_an_exception(sagas: Countermand, node: Any) -> None:
    chat = sagas.chat(sagas.serve(chain(node), name=node.__name__), principal=Principal(user="eve"))

    turn = await chat.asay("a seat")

    view = await read_view(await sagas.client(), turn.saga.id)
    assert f"Reference: {short_reference(turn.saga.id)}" in turn.text
    assert INTERNAL not in f"{turn.text} {view.shown(with_errors=False)}"
    assert INTERNAL in str(view.shown(with_errors=True))

    async def names_the_customer() -> bool:
        # A saga that needs attention has a second segment, whose receipt may be appended first.
        with read_log(log_location(sagas.settings)) as log:
            return "customer:eve" in [read_leaf(leaf).entries[0].actor for leaf in log.leaves_of(turn.saga.id)]

    await until(names_the_customer)


@pytest.mark.parametrize("node", [in_a_tool, in_an_undo])
def test_a_graphs_stream_has_no_exception(sagas: Countermand, node: Any) -> None:
    chunks: list[object] = []

    with pytest.raises(RuntimeError):
        chunks.extend(sagas.wrap(chain(node), progress=True).stream(GO, stream_mode=["custom", "values"]))

    assert ("(reference: " in str(chunks), INTERNAL in str(chunks)) == (True, False)


async def test_a_chats_model_does_not_read_an_exception(sagas: Countermand) -> None:
    model = ScriptedModel(steps=(ScriptStep(calls=(ScriptCall(tool="crash_search"),)), ScriptStep(say="Sorry.")))
    clerk = clerk_with(crash_search, model=model)

    with Countermand(crash_search, name="search", settings=sagas.settings) as desk:
        turn = desk.chat(desk.serve(clerk, name="clerk")).say("a seat")

    (told,) = [message for message in turn.messages if isinstance(message, ToolMessage)]
    assert (told.status, INTERNAL in told.text) == ("error", False)


@compensable(undo=lambda _: None, refusals=(ToolRefused,))
def refuse_booking() -> str:
    """Book a seat."""
    raise ToolRefused(f"invalid key {KEY} or {os.environ['SHOP_TOKEN']}")


def test_a_refusal_reaches_the_model_and_the_report_masked(sagas: Countermand, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SHOP_TOKEN", "token-from-environment")
    graph = Desk().agent("book:seat", "refuse_booking:", tools=[refuse_booking])

    with pytest.raises(SagaRolledBack) as rolled_back:
        sagas.wrap(graph).invoke(GO)

    answer, *_warning = rolled_back.value.state["messages"][4].text.splitlines()
    assert answer == f"invalid key {SECRET} or {SECRET}"
    assert answer in str(rolled_back.value.report.cause)


def test_a_customer_and_a_model_read_no_advice_for_the_developer(sagas: Countermand) -> None:
    @compensable(undo=lambda _: None, ids={"result.card_id": "card"}, **RAISES)
    def add_card() -> dict[str, str]:
        return {"card_id": "card_1"}

    @compensable(undo=lambda _: None, ids={"card_id": "card"}, **RAISES)
    def add_bag(card_id: str) -> dict[str, str]:
        return {"paid_with": card_id}

    model = says(asks("add_card"), asks("add_bag", card_id="card_9"), "Done.")
    with pytest.raises(SagaRolledBack, match="declare owns=") as raised:
        sagas.wrap(create_agent(model, [add_card, add_bag])).invoke(GO)

    shown = [raised.value.report.for_customer().model_dump_json(), *map(str, raised.value.state["messages"])]
    assert "card_9" in shown[0]
    assert not [text for text in shown if "owns=" in text]


def test_a_refused_booking_is_not_listed_as_undone(sagas: Countermand) -> None:
    @compensable(undo=lambda _: None, undo_by="fenced_key", refusals=(ToolRefused,))
    def book(what: str, idempotency_key: str) -> str:
        if what == "yacht":
            raise ToolException("sold out")
        return idempotency_key

    with pytest.raises(SagaRolledBack) as raised:
        sagas.wrap(create_agent(Scripted(script=["book:flight", "book:yacht"]), [book])).invoke(GO)

    for report in (raised.value.report, sagas.report(raised.value.report.id)):
        assert [step.outcome for step in report.steps] == ["done", "refused"]
    assert "Undone: book (flight)." in raised.value.state["messages"][-1].text


def test_a_failing_undo_logs_a_line_for_each_attempt_and_one_traceback(
    sagas: Countermand, caplog: pytest.LogCaptureFixture
) -> None:
    errors = [RuntimeError("second"), RuntimeError("first")]

    def cancel(_call: Call) -> None:
        if errors:
            raise errors.pop()

    @compensable(undo=cancel)
    def hire() -> None: ...

    with suppress(SagaRolledBack), sagas.transaction():
        hire.invoke({})
        raise ValueError

    logged = [record for record in caplog.records if "RuntimeError" in record.getMessage() or record.exc_text]
    assert [(record.getMessage().split()[-1], bool(record.exc_text)) for record in logged] == [
        ("first", True),
        ("second", False),
    ]


def test_the_log_of_a_call_in_doubt_names_its_saga_and_blames_no_undo(
    sagas: Countermand, caplog: pytest.LogCaptureFixture
) -> None:
    @compensable(undo=lambda call: call.result, refusals=(ToolRefused,))
    def charter() -> str:
        raise ValueError("no such\nyacht")

    with pytest.raises(SagaRolledBack), sagas.transaction() as saga:
        charter.invoke({})

    assert f"saga {saga.id}: the full error of the provider: ValueError: no such\nyacht" in caplog.messages
    assert f"charter (saga {saga.id}, step 1) was not undone: the call's outcome is unknown" in caplog.text
    assert f"Saga {saga.id} needs attention" in caplog.text
    assert [message for message in caplog.messages if "'namespace'" in message] == []


def test_the_text_of_a_rollback_has_no_names_of_classes(sagas: Countermand) -> None:
    @compensable(undo=lambda _: None, refusals=(ToolRefused,))
    def rent() -> str:
        raise ToolRefused("no cars left")

    with pytest.raises(SagaRolledBack) as raised, sagas.transaction():
        rent()

    assert str(raised.value) == "no cars left"


def test_an_approver_does_not_read_the_made_up_name_of_a_lambda() -> None:
    @compensable(undo=lambda _: None)
    def pay() -> None: ...

    assert describe_undo(pay.declaration) == "it can be undone"


def test_a_served_graph_with_a_fixed_principal_is_told_what_to_change(sagas: Countermand, desk: Desk) -> None:
    served = sagas.serve(sagas.wrap(desk.agent("book:room"), principal=Principal(user="ada")), name="fixed-principal")

    cause = sagas.chat(served, principal=Principal(user="eve")).say("a room").saga.cause

    assert cause is not None
    assert "pass principal=lambda run: Principal(user=run.context.user_id)" in cause.message
    assert desk.booked == []
