"""A tool that returns its errors never gets a false report from ``success=`` or from an obvious ``refusals=``."""

from collections.abc import Generator
from datetime import timedelta
from typing import Any

import pytest
from langchain.agents import create_agent

from countermand import Call, Countermand, SagaRolledBack, SagaState, compensable
from tests.support.own_graphs import GO, Scripted
from tests.support.providers.flaky_api import WINDOW, FlakyApi, RequestFault, flaky_api

SOON = timedelta(milliseconds=50)


def has_error(call: Call) -> bool:
    return "error" in call.result


@pytest.fixture
def api() -> Generator[FlakyApi]:
    with flaky_api() as running:
        yield running


def state_of(sagas: Countermand, tool: Any, *names: str) -> SagaState:
    agent = sagas.wrap(create_agent(Scripted(script=[f"{tool.name}:{name}" for name in names]), [tool]))
    try:
        report = sagas.report(agent.invoke(GO))
    except SagaRolledBack as rolled_back:
        report = rolled_back.report
    assert report is not None
    return report.state


@pytest.mark.parametrize(
    ("returned", "state"),
    [
        ({"booking": 7}, SagaState.COMMITTED),
        ({"booking": 7, "status": "failed"}, SagaState.COMMITTED),
        ("Sorry, we are full.", SagaState.COMPENSATED),
        ("Hmm, that did not work.", SagaState.NEEDS_ATTENTION),
        (None, SagaState.NEEDS_ATTENTION),
    ],
)
def test_a_result_is_a_success_or_a_refusal_only_if_that_is_declared(
    sagas: Countermand, returned: object, state: SagaState
) -> None:
    @compensable(
        undo=lambda _: None,
        success=lambda call: call.result["booking"],
        refusals=[lambda call: call.result.endswith("full.")],
    )
    def book(what: str) -> object:
        del what
        return returned

    assert state_of(sagas, book, "table") is state


def test_a_function_in_refusals_does_not_make_another_error_a_success(sagas: Countermand) -> None:
    @compensable(undo=lambda _: None, refusals=[lambda call: call.result == "Sold out."])
    def book(what: str) -> str:
        return f"Error: the {what} could not be saved"

    assert state_of(sagas, book, "table") is SagaState.NEEDS_ATTENTION


@pytest.mark.parametrize("fault", ["answer lost", "500 after", "503 after", "request lost", "refused"])
@pytest.mark.parametrize("has_probe", [False, True])
def test_a_fault_that_a_tool_catches_is_no_refusal(
    sagas: Countermand, api: FlakyApi, fault: RequestFault, *, has_probe: bool
) -> None:
    def probe(call: Call) -> dict[str, str] | None:
        return {"saved": call.args["what"]} if api.get(call.args["what"]) == "new" else None

    @compensable(
        undo=lambda call: api.post(call.args["what"], "old"),
        probe=probe if has_probe else None,
        refusals=[has_error],
        lands_within=WINDOW,
        visible_within=WINDOW,
    )
    def save(what: str) -> dict[str, str]:
        try:
            return {"saved": api.post(what)}
        except Exception as error:  # noqa: BLE001 - as many tools do
            return {"error": str(error)}

    api.faults["a"] = [fault]
    state = state_of(sagas, save, "a")

    # A probe by values proves an effect, but not that a call which has answered had none.
    if has_probe and fault not in {"request lost", "refused"}:
        assert (state, api.drain()) == (SagaState.COMMITTED, {"a": 1})
    else:
        assert state is SagaState.NEEDS_ATTENTION


@pytest.mark.parametrize(
    ("what", "state", "tables"),
    [
        ("written", SagaState.COMMITTED, {"taken", "written"}),
        ("closed", SagaState.COMPENSATED, {"taken"}),
        ("taken", SagaState.COMPENSATED, {"taken"}),
    ],
)
def test_a_probe_confirms_a_returned_refusal_and_claims_no_earlier_effect(
    sagas: Countermand, what: str, state: SagaState, tables: set[str]
) -> None:
    booked = {"taken"}

    def cancel(call: Call) -> None:
        booked.discard(call.args["what"])

    @compensable(
        undo=cancel,
        probe=lambda call: call.args["what"] in booked,
        refusals=[has_error],
        lands_within=SOON,
        visible_within=SOON,
    )
    def book(what: str) -> dict[str, str]:
        if what == "written":
            booked.add(what)
        return {"error": "that did not work"}

    assert (state_of(sagas, book, what), booked) == (state, tables)


@pytest.mark.parametrize(
    ("second", "state"),
    [("lost", SagaState.NEEDS_ATTENTION), ("undone", SagaState.COMPENSATED), ("paid", SagaState.COMMITTED)],
)
def test_a_probe_never_claims_or_undoes_an_equal_earlier_payment(
    sagas: Countermand, second: str, state: SagaState
) -> None:
    payments = {"last week": "50"}

    def refund(call: Call[str]) -> None:
        payments.pop(call.result, None)

    def find(call: Call) -> str | None:
        return next((name for name, amount in payments.items() if amount == call.args["what"]), None)

    @compensable(undo=refund, probe=find, lands_within=SOON, visible_within=SOON, refusals=[ValueError])
    def pay_instalment(what: str) -> str:
        if second == "lost":
            raise TimeoutError
        payments["today"] = str(int(what))
        return "today"

    assert state_of(sagas, pay_instalment, "50", *["invalid"] * (second == "undone")) is state
    assert sorted(payments) == ["last week", *["today"] * (second == "paid")]
