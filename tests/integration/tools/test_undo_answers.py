"""An undo's text or data counts only if a probe or ``undo_success`` has judged it."""

from dataclasses import dataclass
from typing import Any

import httpx2
import pytest
from langchain.agents import create_agent
from pydantic import BaseModel

from countermand import (
    Countermand,
    Matches,
    PartlyDone,
    SagaRolledBack,
    SagaState,
    TenantScope,
    ToolRefused,
    compensable,
    irreversible,
)
from countermand.saga.model.reports import CompensationStatus, ResidualStatus
from tests.support.own_graphs import GO, Scripted


class Cancellation(BaseModel):
    cancelled: bool


@dataclass
class Outcome:
    code: str


class SdkRefund:
    def to_dict(self) -> dict[str, str]:
        return {"id": "re_1"}


class Agency:
    """Has no cars. Its flights can be cancelled unless it is ``too_late``; either way, it gives the same ``answer``."""

    def __init__(self, answer: object, *, too_late: bool = False, **options: Any) -> None:
        self.booked: set[str] = set()

        def cancel(call) -> object:
            if call.result != "flight":
                return self.booked.discard(call.result)
            if not too_late:
                self.booked.discard("flight")
            return answer

        @compensable(undo=cancel, refusals=[ToolRefused], **options)
        def book(what: str) -> str:
            if what == "car":
                raise ToolRefused("no cars left")
            self.booked.add("flight" if what == "trip" else what)
            if what == "trip":
                raise PartlyDone("only the flight is booked", result="flight")
            return what

        self.book = book

    def find(self, call) -> Matches:
        return Matches({what: what for what in self.booked if what == call.args["what"]})

    def run(self, sagas: Countermand, *script: str):
        model = Scripted(script=[f"book:{what}" for what in script or ("hotel", "flight", "car")])
        state = sagas.wrap(create_agent(model, [self.book]), on_rollback="return").invoke(GO)
        return sagas.report(state), state["messages"][-1].text


UNCLEAR = [
    "It is too late to cancel.",
    {"cancelled": False},
    [{"status": "rejected"}],
    409,
    Cancellation(cancelled=False),
    Outcome("late"),
    httpx2.Response(302),
    (None, "but not the seat"),
]


@pytest.mark.parametrize("answer", UNCLEAR, ids=repr)
def test_an_unclear_answer_is_reported_and_the_rollback_goes_on(sagas: Countermand, answer: object) -> None:
    agency = Agency(answer, too_late=True)

    report, notice = agency.run(sagas)

    (residual,) = report.residuals
    assert (report.state, agency.booked) == (SagaState.PARTLY_COMPENSATED, {"flight"})
    assert (residual.step_no, residual.status) == (2, ResidualStatus.UNCLEAR)
    assert [step.compensation for step in report.steps[:2]] == [CompensationStatus.DONE, CompensationStatus.UNCLEAR]
    assert "undo_success=" in residual.message
    assert "Undone: book (hotel). May or may not be in effect: book (flight). Please contact us" in notice


def test_the_error_and_the_log_name_the_line_to_add(sagas: Countermand, caplog: pytest.LogCaptureFixture) -> None:
    agent = sagas.wrap(create_agent(Scripted(script=["book:flight", "book:car"]), [Agency("Noted.").book]))

    with pytest.raises(SagaRolledBack, match="The undo of book has an unclear answer: add undo_success="):
        agent.invoke(GO)

    assert "the undo of book has an unclear answer: add undo_success=" in caplog.text


BELIEVED = [None, True, [], httpx2.Response(204), {"ResponseMetadata": {"HTTPStatusCode": 200}}, SdkRefund()]


@pytest.mark.parametrize("answer", BELIEVED, ids=lambda answer: type(answer).__name__)
def test_an_answer_without_words_is_believed(sagas: Countermand, answer: object) -> None:
    agency = Agency(answer)

    assert (agency.run(sagas)[0].state, agency.booked) == (SagaState.COMPENSATED, set())


@pytest.mark.parametrize(
    ("answer", "state", "booked"),
    [
        ({"cancelled": True, "status": "declined"}, SagaState.COMPENSATED, set()),
        ({"cancelled": False}, SagaState.NEEDS_ATTENTION, {"hotel", "flight"}),
        ("Too late.", SagaState.NEEDS_ATTENTION, {"hotel", "flight"}),
    ],
)
def test_undo_success_judges_the_answer(sagas: Countermand, answer: object, state: SagaState, booked: set) -> None:
    agency = Agency(
        answer, too_late=bool(booked), undo_success=lambda call: not call.undo_result or call.undo_result["cancelled"]
    )

    assert (agency.run(sagas)[0].state, agency.booked) == (state, booked)


@pytest.mark.parametrize(("too_late", "state"), [(False, SagaState.COMPENSATED), (True, SagaState.NEEDS_ATTENTION)])
def test_a_probe_judges_the_answer(sagas: Countermand, state: SagaState, *, too_late: bool) -> None:
    agency = Agency("We have your request.", too_late=too_late, probe=lambda call: agency.find(call), lands_within=0)  # noqa: PLW0108

    assert (agency.run(sagas)[0].state, bool(agency.booked)) == (state, too_late)


def test_a_probe_that_has_never_seen_the_effect_verifies_nothing_and_the_run_does_not_commit(
    sagas: Countermand,
) -> None:
    agency = Agency("Too late.", too_late=True, probe=lambda call: agency.find(call), lands_within=0, optional=True)  # noqa: PLW0108

    report, _ = agency.run(sagas, "hotel", "trip")

    assert (report.state, agency.booked) == (SagaState.PARTLY_COMPENSATED, {"flight"})


def test_a_run_that_keeps_its_calls_reports_an_unclear_undo_too(sagas: Countermand) -> None:
    agency = Agency("Too late.", too_late=True)
    graph = create_agent(Scripted(script=["book:hotel", "book:trip"]), [agency.book])

    state = sagas.wrap(graph, rollback="on_request", on_rollback="return").invoke(GO)

    report = sagas.report(state)
    assert (report.state, agency.booked) == (SagaState.KEPT, {"hotel", "flight"})
    assert [(residual.step_no, residual.status) for residual in report.residuals] == [(2, ResidualStatus.UNCLEAR)]
    assert "May or may not be in effect: book (trip)" in state["messages"][-1].text


def test_an_unclear_undo_frees_its_locks_but_not_its_action(sagas: Countermand) -> None:
    agency = Agency("Too late.", too_late=True, locks="calendar", once_per="{args.what}")
    agency.run(sagas, "flight", "car")

    other, _ = agency.run(sagas, "hotel")
    repeat, _ = agency.run(sagas, "flight")

    assert other.state is SagaState.COMMITTED
    assert (repeat.state, "may have had its effect" in repeat.cause.message) == (SagaState.COMPENSATED, True)


def test_a_revocation_reports_an_unclear_answer_too(sagas: Countermand) -> None:
    agency = Agency("Too late.", too_late=True, locks="calendar")
    with Countermand(agency.book, name="revoking", settings=sagas.settings) as own:
        committed, _ = agency.run(own, "hotel", "flight")

        revoked = own.revoke(committed.id, by="ada", reason="not needed", scope=TenantScope())
        stored = own.report(committed.id)
        later, _ = agency.run(own, "boat")

    assert (revoked.state, stored.state) == (SagaState.PARTLY_COMPENSATED, SagaState.PARTLY_COMPENSATED)
    assert [residual.status for residual in stored.residuals] == [ResidualStatus.UNCLEAR]
    assert (later.state, agency.booked) == (SagaState.COMMITTED, {"flight", "boat"})


def test_the_result_of_a_declared_tool_is_judged_by_its_own_declaration(sagas: Countermand) -> None:
    booked: set[str] = set()

    @irreversible(success=lambda call: call.result == "Cancelled.")
    def cancel(what: str) -> str:
        booked.discard(what)
        return "Cancelled."

    @compensable(undo=lambda call: cancel(call.args["what"]), refusals=[ToolRefused])
    def book(what: str) -> None:
        if what == "car":
            raise ToolRefused("no cars left")
        booked.add(what)

    agent = sagas.wrap(create_agent(Scripted(script=["book:flight", "book:car"]), [book]), on_rollback="return")

    assert (sagas.report(agent.invoke(GO)).state, booked) == (SagaState.COMPENSATED, set())
