"""A refusal is final once its code has gone on to another effect, so a payment and its fallback never both stay."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from io import BytesIO
from typing import Any

import httpx
import pytest
import requests
from langchain_core.tools import StructuredTool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.func import task
from langgraph.types import Command, RetryPolicy, interrupt
from urllib3 import HTTPResponse

from countermand import Countermand, compensable, irreversible
from tests.support.own_graphs import GO, THREAD, Desk, chain

AGAIN = pytest.mark.parametrize("again", ["retry", "resume", "committed pause"])


class ProviderError(Exception):
    """What the tools declare as their refusal."""


class Declined(ProviderError):
    """What the provider raises. Its constructor does not take its own text."""

    def __init__(self, card: str, *, code: str) -> None:
        super().__init__(f"card {card} is declined")
        self.code = code


@dataclass
class Bank:
    """It declines each of the ``declines`` once."""

    declines: list[str]
    paid: list[str] = field(default_factory=list[str])

    def pay(self, card: str) -> str:
        if card in self.declines:
            self.declines.remove(card)
            raise Declined(card, code="no_funds")
        self.paid.append(card)
        return card

    def tool(self, *, is_reversible: bool = True, name: str = "pay", **options: Any) -> Any:
        tool = StructuredTool.from_function(self.pay, name=name, description="Pay.")
        if is_reversible:
            options["undo"] = lambda call: self.paid.remove(call.result)
            return compensable(refusals=(ProviderError,), **options)(tool)
        return irreversible(approval="never", refusals=(ProviderError,), **options)(tool)


def run_twice(sagas: Countermand, work: Callable[[], None], *later: Any, again: str, **options: Any) -> str:
    """Run a node that does some work, and then fails once or pauses. Returns the state of its saga."""
    failures = [ConnectionError()]

    def node(_state: object) -> None:
        work()
        if again != "retry":
            interrupt("A receipt?")
        elif failures:
            raise failures.pop()

    graph = chain(
        node, *later, checkpointer=InMemorySaver(), retry_policy=RetryPolicy(initial_interval=0, jitter=False)
    )
    mode = "commit" if again == "committed pause" else "hold"
    agent = sagas.wrap(graph, on_rollback="return", on_interrupt=mode, **options)
    report = sagas.report(agent.invoke(GO, THREAD))
    assert report
    if again != "retry":
        agent.invoke(Command(resume="yes"), THREAD)
    return sagas.report(report.id).state


@AGAIN
@pytest.mark.parametrize("rollback", ["on_refusal", "on_error", "on_request"])
@pytest.mark.parametrize("is_reversible", [True, False])
def test_a_node_that_runs_again_gets_the_same_error_and_keeps_its_fallback(
    sagas: Countermand, again: str, rollback: str, *, is_reversible: bool
) -> None:
    bank = Bank(["A"])
    pay = bank.tool(is_reversible=is_reversible, alternatives=["card"])
    errors: list[tuple[str, str]] = []

    def work() -> None:
        try:
            pay.invoke({"card": "A"})
        except Declined as error:
            errors.append((str(error), error.code))
            pay.invoke({"card": "B"})

    assert (run_twice(sagas, work, again=again, rollback=rollback), bank.paid) == ("committed", ["B"])
    assert errors == [("card A is declined", "no_funds")] * 2


def httpx_response(body: bytes) -> Any:
    return httpx.Response(402, content=body, request=httpx.Request("POST", "http://bank.test"))


def requests_response(body: bytes) -> Any:
    response = requests.Response()
    response.status_code = 402
    response.raw = HTTPResponse(BytesIO(body), preload_content=False)
    assert response.content == body
    return response


@pytest.mark.parametrize("respond", [httpx_response, requests_response])
@pytest.mark.parametrize("is_json", [True, False])
def test_a_resumed_node_reads_the_http_response_of_its_refusal(
    sagas: Countermand, respond: Callable[[bytes], Any], *, is_json: bool
) -> None:
    bank = Bank([])
    errors = (httpx.HTTPStatusError, requests.HTTPError)
    body = b'{"code": "no_funds", "client_secret": "hunter2"}' if is_json else b"no_funds: 4242 4242 4242 4242"
    texts: list[str] = []

    @compensable(undo=lambda _: bank.paid.remove(bank.paid[-1]), refusals=errors, alternatives=["card"])
    def pay(card: str) -> str:
        if card == "A":
            respond(body).raise_for_status()
        return bank.pay(card)

    def work() -> None:
        try:
            pay("A")
        except errors as error:
            response: Any = error.response
            texts.append(response.text)
            code = response.json()["code"] if is_json else response.text.partition(":")[0]
            if (response.status_code, code) == (402, "no_funds"):
                pay("B")

    assert (run_twice(sagas, work, again="resume"), bank.paid) == ("committed", ["B"])
    assert "hunter2" not in texts[1]
    assert "4242 4242 4242 4242" not in texts[1]


@pytest.mark.parametrize("client", ["httpx", "requests"])
def test_the_streamed_body_of_a_refusal_is_left_to_its_caller(sagas: Countermand, client: str) -> None:
    body = BytesIO(b"no_funds")
    response: Any = httpx.Response(402, content=body, request=httpx.Request("POST", "http://bank.test"))
    if client == "requests":
        response = requests.Response()
        response.status_code = 402
        response.raw = HTTPResponse(body, preload_content=False)
    errors = (httpx.HTTPStatusError, requests.HTTPError)

    @compensable(undo=lambda _: None, refusals=errors, optional=True)
    def pay() -> None:
        response.raise_for_status()

    def work() -> None:
        with suppress(*errors):
            pay()

    run_twice(sagas, work, again="resume")

    assert body.tell() == 0


def test_a_resumed_node_reads_the_json_of_its_refusal(sagas: Countermand) -> None:
    bank = Bank([])
    body = {"errors": [{"code": "no_funds", "card": "4242 4242 4242 4242"}], "client_secret": "hunter2"}
    seen: list[ProviderError] = []

    @compensable(undo=lambda _: bank.paid.remove(bank.paid[-1]), refusals=(ProviderError,), alternatives=["card"])
    def pay(card: str) -> str:
        if card == "B":
            return bank.pay(card)
        error = ProviderError({"status": 402})
        circular: list[object] = []
        circular.append(circular)
        vars(error).update(body=body, large=["text"] * 10_000, circular=circular, response={"socket": object()})
        raise error

    def work() -> None:
        try:
            pay("A")
        except ProviderError as error:
            seen.append(error)
            if (vars(error)["body"]["errors"][0]["code"], error.args[0]["status"]) != ("no_funds", 402):
                raise
            pay("B")

    assert (run_twice(sagas, work, again="resume"), bank.paid) == ("committed", ["B"])
    kept = vars(seen[-1])
    assert kept.keys().isdisjoint({"large", "circular", "response"})
    assert "hunter2" not in str(kept)
    assert "4242 4242" not in str(kept)


@AGAIN
def test_a_refusal_that_was_returned_is_returned_again(sagas: Countermand, again: str) -> None:
    bank = Bank(["A"])

    @compensable(
        undo=lambda _: bank.paid.remove(bank.paid[-1]),
        refusals=[lambda call: not call.result["paid"]],
        alternatives=["card"],
    )
    def pay(card: str) -> dict[str, bool]:
        with suppress(Declined):
            return {"paid": bool(bank.pay(card))}
        return {"paid": False}

    def work() -> None:
        if not pay("A")["paid"]:
            pay("B")

    assert (run_twice(sagas, work, again=again), bank.paid) == ("committed", ["B"])


@AGAIN
def test_a_fallback_in_another_task_is_not_doubled(sagas: Countermand, again: str) -> None:
    bank = Bank(["A"])
    pay = bank.tool(alternatives=["card"])
    pay_with: Any = task(name="pay_with")(lambda card: pay.invoke({"card": card}))

    def work() -> None:
        try:
            pay_with("A").result()
        except Declined:
            pay_with("B").result()

    assert (run_twice(sagas, work, again=again, rollback="on_error"), bank.paid) == ("committed", ["B"])


@AGAIN
def test_a_fallback_to_another_tool_is_not_doubled_before_an_irreversible_call(sagas: Countermand, again: str) -> None:
    bank = Bank(["A"])
    by_card = bank.tool()
    by_invoice = bank.tool(name="invoice")
    by_wire = bank.tool(is_reversible=False, name="wire")

    def work() -> None:
        try:
            by_card.invoke({"card": "A"})
        except Declined:
            by_invoice.invoke({"card": "account"})

    def pay_carrier(_state: object) -> None:
        by_wire.invoke({"card": "carrier"})

    state = run_twice(sagas, work, pay_carrier, again=again, rollback="on_error")

    assert (state, bank.paid) == ("committed", ["account", "carrier"])


def test_a_final_refusal_that_nothing_settles_still_rolls_its_run_back(sagas: Countermand, desk: Desk) -> None:
    bank = Bank(["A"])
    pay = bank.tool()

    def work() -> None:
        with suppress(Declined):
            pay.invoke({"card": "A"})
        desk.book("table")

    assert (run_twice(sagas, work, again="retry"), bank.paid, desk.booked) == ("compensated", [], [])


@pytest.mark.parametrize(
    ("again", "paid"), [("retry", ["A"]), ("resume", ["A"]), pytest.param("committed pause", [], id="a turn is over")]
)
def test_a_refusal_after_which_nothing_has_happened_is_tried_again(
    sagas: Countermand, desk: Desk, again: str, paid: list[str]
) -> None:
    bank = Bank(["A"])
    pay = bank.tool()

    def work() -> None:
        desk.book("table")
        with suppress(Declined):
            pay.invoke({"card": "A"})

    assert (run_twice(sagas, work, again=again, rollback="on_error"), bank.paid) == ("committed", paid)


@AGAIN
def test_code_that_tries_again_after_another_effect_takes_the_same_path(
    sagas: Countermand, desk: Desk, again: str
) -> None:
    bank = Bank(["A"])
    pay = bank.tool()

    def work() -> None:
        try:
            pay.invoke({"card": "A"})
        except Declined:
            desk.book("top-up")
            pay.invoke({"card": "A"})

    assert (run_twice(sagas, work, again=again), bank.paid, desk.made) == ("committed", ["A"], ["top-up"])


def test_a_regenerated_run_keeps_its_fallback(sagas: Countermand) -> None:
    bank = Bank(["A"])
    pay = bank.tool(alternatives=["card"])

    def node(_state: object) -> None:
        try:
            pay.invoke({"card": "A"})
        except Declined:
            pay.invoke({"card": "B"})

    graph = sagas.wrap(chain(node, checkpointer=InMemorySaver()))
    graph.invoke(GO, THREAD)

    graph.invoke(None, [*graph.get_state_history(THREAD)][1].config)

    assert bank.paid == ["B"]
