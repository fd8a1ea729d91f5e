"""What a batch's report tells: the sums of the sagas, as JSON, as CSV and as a page that carries everything itself."""

import asyncio
import uuid
from html.parser import HTMLParser
from typing import override

import pytest
from langgraph.graph import MessagesState
from pydantic import BaseModel

from countermand import Countermand, SagaState, compensable
from countermand.agents.batch import client as batches
from countermand.agents.batch.lines import BatchLine
from countermand.agents.batch.report import BatchReport, BatchReportLine, read_report, summarize
from countermand.agents.batch.state import FAILED, BatchSettings
from countermand.agents.chat.turn_outcome import TurnOutcome
from countermand.cli.commands.batch.report import as_html
from countermand.saga import CauseKind
from countermand.saga.model.policy import Money
from countermand.saga.model.reports import Residual, ResidualStatus, RollbackCause
from tests.support.declarations import RAISES
from tests.support.own_graphs import chain
from tests.support.sagas.env import DemoEnv

WORDS = "a small environment in eu-west for ada@example.com at ada.example.dev"


def line(number: int, state: SagaState, **more: object) -> BatchReportLine:
    given: dict[str, object] = {
        "number": number,
        "id": f"l{number}",
        "saga": f"b/l{number}",
        "attempt": 1,
        "state": state,
        "text": WORDS,
        "said": "",
        "cause": None,
        "tool": "",
        "seconds": number / 4,
        "taken": {"usd": 6_700},
        "returned": {},
        "residuals": (),
    }
    return BatchReportLine.model_validate(given | more)


@pytest.fixture
def report() -> BatchReport:
    refused = RollbackCause(kind=CauseKind.REFUSED, step_no=7, message="no <route> & no mail")
    left = Residual(
        step_no=4, key="b/l3:4", tool="provision_cluster", message="a cluster stands", status=ResidualStatus.FAILED
    )
    lines = [
        line(1, SagaState.COMMITTED),
        line(2, SagaState.COMPENSATED, cause=refused, tool="register_domain_route", returned={"usd": 6_700}),
        line(3, SagaState.NEEDS_ATTENTION, cause=refused, tool="register_domain_route", taken={}, residuals=(left,)),
        line(4, SagaState.COMMITTED, text="=HYPERLINK(1)"),
    ]
    return summarize("b", lines, [], total=5)


def test_the_totals_match_the_lines(report: BatchReport) -> None:
    assert {state: sums.lines for state, sums in report.states.items()} == {
        SagaState.COMMITTED: 2,
        SagaState.COMPENSATED: 1,
        SagaState.NEEDS_ATTENTION: 1,
    }
    total = report.total
    assert (total.taken, total.returned, total.net_taken) == ({"usd": 20_100}, {"usd": 6_700}, {"usd": 13_400})
    assert report.states[TurnOutcome.COMPENSATED].net_taken == {}
    (failures,) = report.failures
    assert (failures.tool, failures.kind, failures.lines) == ("register_domain_route", CauseKind.REFUSED, 2)
    assert report.waiting == 1


class Page(HTMLParser):
    """What a browser would find."""

    def __init__(self, html: str) -> None:
        super().__init__()
        self.found: list[tuple[str, dict[str, str | None]]] = []
        self.text = ""
        self.feed(html)

    @override
    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.found.append((tag, dict(attrs)))

    @override
    def handle_data(self, data: str) -> None:
        self.text += data


def test_the_html_page_is_self_contained(report: BatchReport) -> None:
    page = Page(as_html(report))
    assert not [tag for tag, _ in page.found if tag in {"script", "link", "img", "iframe", "route"}]
    assert not [attrs for _, attrs in page.found if attrs.keys() & {"src", "href", "onload"}]
    assert [tag for tag, _ in page.found].count("rect") == 4
    assert "134.00 USD" in page.text
    assert "no <route> & no mail" in page.text
    assert "countermand saga show b/l3" in page.text


def test_the_html_page_of_a_batch_without_results_says_so(report: BatchReport) -> None:
    empty = summarize("b", [], [], total=3)
    assert "No line has finished" in as_html(empty)
    assert "unfinished3100.0%" in Page(as_html(empty)).text
    assert report.lines


async def test_the_report_matches_the_ledger_for_all_attempts(saga_env: DemoEnv) -> None:
    world = saga_env.world
    await world.fault("mail.send", "decline", times=1)
    await world.fault("dns.register", "decline", nth=2)
    orders = [BatchLine(number=n, id=f"l{n}", text=WORDS.replace("ada.ex", f"h{n}.ex")) for n in range(1, 4)]
    batch = f"batch-{uuid.uuid4().hex[:12]}"
    settings = BatchSettings(model="stub", graph=saga_env.serve(), options=saga_env.options, concurrency=1)
    await batches.start(saga_env.client, batch, orders, settings, task_queue=saga_env.task_queue)
    await batches.handle_of(saga_env.client, batch).result()
    first = await read_report(saga_env.client, batch)
    assert [line.id for line in first.lines] == ["l1", "l2", "l3"]
    told = {(one.tool, one.kind, one.lines, one.message) for one in first.failures}
    assert told == {
        ("send_confirmation", CauseKind.ABORTED, 1, "send_confirmation: The provider has declined it"),
        ("register_domain_route", CauseKind.ABORTED, 1, "register_domain_route: The provider has declined it"),
    }

    await batches.resume(saga_env.client, batch, retry=FAILED)
    await batches.handle_of(saga_env.client, batch).result()
    report = await read_report(saga_env.client, batch)
    ledger = await world.ledger()
    assert report.total.taken["usd"] == sum(one.amount or 0 for one in ledger if one.operation == "payments.capture")
    gone = sum(one.amount or 0 for one in ledger if one.operation == "payments.refund")
    assert report.total.returned["usd"] == gone > 0
    assert report.states.keys() == {SagaState.COMMITTED}
    assert sorted(line.attempt for line in report.lines) == [1, 2, 2]


class Payment(BaseModel):
    total: Money


async def test_the_report_has_the_money_of_calls_without_a_tool_message(sagas: Countermand) -> None:
    charged: list[int] = []

    @compensable(undo=lambda call: charged.remove(call.args["cents"]), money="capture", **RAISES)
    def charge_fee(cents: int) -> Payment:
        """Charge a fee."""
        charged.append(cents)
        return Payment(total=Money(amount=cents, currency="usd"))

    def node(_state: MessagesState) -> None:
        charge_fee(5_000)
        charge_fee(70)

    sagas.add(charge_fee)
    graph = await asyncio.to_thread(sagas.serve, chain(node), name="fees")
    (result,) = await sagas.arun_batch(["go"], graph=graph, again=True)
    report = await read_report(await sagas.client(), result.saga.id.partition("/")[0])

    assert report.total.taken == {"usd": sum(charged)} == {"usd": 5_070}
