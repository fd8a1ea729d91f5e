"""A transient fault ends in a completed order, with each effect once. A real HTTP server is the judge."""

import asyncio
import threading
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from itertools import product
from pathlib import Path
from typing import Any, Literal, cast

import httpx
import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import ModelRetryMiddleware, ToolRetryMiddleware
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.errors import NodeTimeoutError
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import RetryPolicy

from countermand import (
    Call,
    Countermand,
    SagaReport,
    SagaRolledBack,
    SagaState,
    StepContext,
    ToolUnavailable,
    compensable,
    read_only,
    restorable,
)
from countermand.operations import settled
from countermand.saga.history.temporal_queries import if_found
from countermand.saga.model.ids import LATE
from countermand.saga.pipeline.attempts import LateResult, report_late
from countermand.servers.web.saga_detail import read_view
from countermand.testing import until
from tests.support.own_graphs import GO, THREAD, Scripted, asks, says, simulated_settings
from tests.support.providers.flaky_api import TRANSIENT, WINDOW, FlakyApi, RequestFault, flaky_api

KINDS = ("key", "probe", "read", "mail")
SHORT_DEADLINE = 1.5


@pytest.fixture
def api() -> Generator[FlakyApi]:
    with flaky_api() as running:
        yield running


@pytest.fixture
def impatient(tmp_path: Path, api: FlakyApi) -> Generator[Countermand]:
    """An application whose runs wait only briefly for a fault to pass."""
    del api  # It has to outlive the application, which waits for short watches when it closes.
    settings = simulated_settings(tmp_path).model_copy(update={"recovery_seconds": SHORT_DEADLINE})
    with Countermand(name="impatient", settings=settings) as sagas:
        yield sagas


def agent_with(tool: Any, *names: str, **options: Any) -> Any:
    return create_agent(Scripted(script=[f"{tool.name}:{name}" for name in names]), [tool], **options)


async def current(sagas: Countermand, report: SagaReport) -> SagaReport:
    found = await sagas.areport(report.id)
    assert found is not None
    return found


def state_after(sagas: Countermand, graph: Any) -> SagaState:
    """Run a graph, and return its saga's state once any watch for late requests has ended."""

    async def after_watch(report: SagaReport) -> SagaReport:
        return await settled(await sagas.client(), report)

    try:
        return sagas.wrap(graph).invoke(GO).report.state
    except SagaRolledBack as rolled_back:
        return asyncio.run(after_watch(rolled_back.report)).state


@pytest.mark.smoke
def test_each_kind_of_tool_completes_through_each_transient_fault(sagas: Countermand, api: FlakyApi) -> None:
    tools = {kind: api.tool(kind) for kind in KINDS}
    names: dict[str, tuple[str, RequestFault]] = {
        f"{kind}-{number}": (kind, fault) for kind, (number, fault) in product(KINDS, enumerate(TRANSIENT))
    }
    for name, (_, fault) in names.items():
        api.faults[name] = [fault]

    with ThreadPoolExecutor(6) as threads:
        states = threads.map(lambda name: state_after(sagas, agent_with(tools[names[name][0]], name)), names)

    assert dict(zip(names.values(), states, strict=True)) == dict.fromkeys(names.values(), SagaState.COMMITTED)
    assert api.drain() == dict.fromkeys(names, 1)


def test_a_key_outlasts_more_than_three_failures(sagas: Countermand, api: FlakyApi) -> None:
    api.faults["a"] = ["503", "refused", "request lost", "500 after"]

    assert state_after(sagas, agent_with(api.tool("key"), "a")) is SagaState.COMMITTED
    assert api.drain() == {"a": 1}


async def test_a_resend_that_is_due_between_a_nodes_timeout_and_its_retry_is_left_to_that_retry(
    sagas: Countermand,
) -> None:
    executions: list[MessagesState] = []
    keys: set[str] = set()

    @compensable(undo=lambda _: None, undo_by="fenced_key", max_attempts=2, refusals=())
    async def order_late(what: str, idempotency_key: str) -> str:
        """Lose each answer until the node is retried."""
        keys.add(idempotency_key)
        if len(executions) == 1:
            raise ToolUnavailable("no response", retry_after=timedelta(seconds=1.2))
        return what

    async def node(state: MessagesState) -> None:
        executions.append(state)
        await cast("Any", order_late)("a")

    retry = RetryPolicy(initial_interval=2, jitter=False, retry_on=NodeTimeoutError)
    builder: Any = StateGraph(MessagesState)
    graph = builder.add_node(node, timeout=1, retry_policy=retry).add_edge(START, "node").compile()

    assert (await sagas.wrap(graph).ainvoke(GO)).report.state is SagaState.COMMITTED
    assert len(keys) == 1


def test_a_short_retry_after_does_not_shorten_the_backoff(impatient: Countermand) -> None:
    requests: list[str] = []

    @compensable(undo=lambda _: None, undo_by="fenced_key", refusals=())
    def overloaded(what: str, idempotency_key: str) -> str:
        """Ask for a retry at once."""
        requests.append(f"{what} {idempotency_key}")
        raise ToolUnavailable("503", retry_after=timedelta(milliseconds=1))

    state = state_after(impatient, create_agent(Scripted(script=["overloaded:a"]), [overloaded]))

    assert state is SagaState.COMPENSATED
    # The pauses are about 0.2, 0.4 and 0.8 seconds, and then the rest of the deadline.
    assert 3 <= len(requests) <= 5


@pytest.mark.parametrize("kind", ["probe", "read"])
def test_a_served_chat_outwaits_a_lost_request(impatient: Countermand, api: FlakyApi, kind: str) -> None:
    api.faults["a"] = ["request lost"]
    agent = agent_with(api.tool(kind, window=timedelta(seconds=2 * SHORT_DEADLINE)), "a")

    turn = impatient.chat(impatient.serve(agent, name="desk")).say("Go")

    assert (turn.ending, api.drain()) == ("committed", {"a": 1})


async def test_a_customer_sees_that_wait_and_can_cancel_it(impatient: Countermand, api: FlakyApi) -> None:
    api.faults["b"] = ["request lost"]
    agent = agent_with(api.tool("probe", window=timedelta(minutes=5)), "a", "b")
    chat = impatient.chat(impatient.serve(agent, name="desk"))
    client = await impatient.client()

    async def shows_wait() -> bool:
        return "b" in api.requests and any(
            step.pending for step in (await read_view(client, f"{chat.session}/t1")).steps
        )

    turn = asyncio.create_task(chat.asay("Go"))
    await until(shows_wait)
    turn.cancel()
    await asyncio.wait([turn])

    assert (api.get("a"), api.get("b")) == ("old", "old")


def busy_if_turned_away(call: Call) -> Literal["busy"] | None:
    is_turned_away = isinstance(call.error, httpx.ConnectError) or call.error.response.status_code == 429
    return "busy" if is_turned_away else None


@pytest.mark.parametrize("fault", ["refused", "429"])
def test_a_call_that_is_classified_as_busy_needs_no_probe(
    sagas: Countermand, api: FlakyApi, fault: RequestFault
) -> None:
    api.faults["a"] = [fault]

    state = state_after(sagas, agent_with(api.tool("nothing", window=None, classify=busy_if_turned_away), "a"))

    first, second = api.requests["a"]
    assert (state, api.drain()) == (SagaState.COMMITTED, {"a": 1})
    assert fault != "429" or second - first >= 1, "Retry-After was ignored"


@pytest.mark.parametrize(
    ("fault", "classify"), [("refused", None), ("503 after", busy_if_turned_away), ("late", busy_if_turned_away)]
)
def test_a_call_that_nothing_can_look_up_is_never_resent(
    sagas: Countermand, api: FlakyApi, fault: RequestFault, classify: object
) -> None:
    api.faults["a"] = [fault]

    state = state_after(sagas, agent_with(api.tool("nothing", window=None, classify=classify), "a"))

    assert (state, len(api.requests["a"])) == (SagaState.NEEDS_ATTENTION, 1)


def test_a_refused_connection_is_resent_without_a_declared_window(sagas: Countermand, api: FlakyApi) -> None:
    api.faults["b"] = ["refused"]
    agent = agent_with(api.tool("probe", window=None), "a", "b", middleware=[ToolRetryMiddleware(initial_delay=0)])

    events: list[Any] = [*sagas.wrap(agent, progress=True).stream(GO, stream_mode="custom")]

    assert api.drain() == {"a": 1, "b": 1}
    (waiting,) = [event["pending"] for event in events if event["countermand"] == "pending"]
    assert (waiting["step_no"], waiting["message"]) == (2, "its provider's confirmation")
    assert events[-1]["report"]["state"] == "committed"


def test_a_network_error_that_is_declared_as_a_refusal_is_retried(sagas: Countermand, api: FlakyApi) -> None:
    api.faults["a"] = ["refused", "refused"]
    tool = api.tool("nothing", refusals=(httpx.ConnectError,))

    assert state_after(sagas, agent_with(tool, "a")) is SagaState.COMMITTED
    assert api.drain() == {"a": 1}


@pytest.mark.parametrize(("kind", "fault"), [("probe", "request lost"), ("mail", "503")])
def test_a_call_is_not_resent_outside_its_bounds(
    impatient: Countermand, api: FlakyApi, kind: str, fault: RequestFault
) -> None:
    api.faults["b"] = [fault]

    with pytest.raises(SagaRolledBack) as raised:
        impatient.wrap(agent_with(api.tool(kind, window=None), "b")).invoke(GO)

    assert [residual.status for residual in raised.value.report.residuals] == ["watching"]
    assert (api.drain(), len(api.requests["b"])) == ({}, 1)


def test_a_run_rolls_back_at_its_deadline(impatient: Countermand, api: FlakyApi) -> None:
    api.faults["b"] = ["503"] * 100

    assert state_after(impatient, agent_with(api.tool("key"), "a", "b")) is SagaState.COMPENSATED
    assert api.drain() == {}


@pytest.mark.parametrize("kind", ["probe", "read"])
def test_a_client_error_is_not_resent(sagas: Countermand, api: FlakyApi, kind: str) -> None:
    api.faults["a"] = ["400"]

    assert state_after(sagas, agent_with(api.tool(kind), "a")) is SagaState.COMPENSATED
    assert (api.drain(), len(api.requests["a"])) == ({}, 1)


def test_max_attempts_limits_the_resends(sagas: Countermand, api: FlakyApi) -> None:
    api.faults["a"] = ["503"] * 100

    state_after(sagas, agent_with(api.tool("probe", max_attempts=2), "a"))

    assert len(api.requests["a"]) == 2


def test_a_refusal_after_the_window_reaches_the_model(sagas: Countermand, api: FlakyApi) -> None:
    api.faults["a"] = ["request lost", "400"]
    agent = agent_with(api.tool("probe", refusals=(httpx.HTTPStatusError,)), "a")

    result = sagas.wrap(agent).invoke(GO)

    assert (result["messages"][2].status, result.report.state) == ("error", SagaState.COMPENSATED)


def test_a_model_learns_that_a_call_without_a_result_has_succeeded(sagas: Countermand, api: FlakyApi) -> None:
    api.faults["a"] = ["answer lost"]
    tool = api.tool("probe", probe=lambda call: api.get(call.args["what"]) == "new")

    result = sagas.wrap(agent_with(tool, "a")).invoke(GO)

    assert "has succeeded, but its response was lost" in result["messages"][2].text
    assert (result.report.state, api.drain()) == (SagaState.COMMITTED, {"a": 1})


def test_code_that_needs_a_lost_result_gets_no_made_up_one(sagas: Countermand, api: FlakyApi) -> None:
    api.faults["a"] = ["answer lost"]
    tool = api.tool("probe", probe=lambda call: api.get(call.args["what"]) == "new")

    with pytest.raises(SagaRolledBack, match="its result was lost"), sagas.transaction():
        tool("a")

    assert api.drain() == {}


def test_a_half_landed_update_is_completed_and_a_deletion_is_found(sagas: Countermand) -> None:
    issues = {"1": {"title": "a", "body": "x"}, "2": {"title": "b", "body": "y"}}
    before = {number: dict(issue) for number, issue in issues.items()}
    access: Any = {
        "read": lambda call: issues.get(call.args["number"]),
        "write": lambda call: issues.setdefault(call.args["number"], {}).update(call.value),
        "locks": "half-landed:{args.number}",
        "lands_within": WINDOW,
        "visible_within": WINDOW,
    }

    @restorable(
        **access,
        sets=lambda call: {"title": call.args["title"], "body": call.args["body"]},
        result=lambda call: call.value,
    )
    def edit(number: str, title: str, body: str) -> dict[str, str]:
        is_first_attempt = issues[number]["title"] != title
        issues[number]["title"] = title
        if not is_first_attempt:
            issues[number]["body"] = body
        raise TimeoutError

    @restorable(**access, sets=lambda _: None)
    def delete(number: str) -> None:
        del issues[number]
        raise TimeoutError

    with pytest.raises(SagaRolledBack, match="a later step") as raised, sagas.transaction():  # noqa: PT012
        assert edit("1", "c", "z") == {"title": "c", "body": "z"}
        delete("2")
        assert issues == {"1": {"title": "c", "body": "z"}}
        raise LookupError("a later step fails")

    assert issues == before
    assert {residual.status for residual in raised.value.report.residuals} <= {"watching"}


@pytest.mark.parametrize(("later", "state"), [("shipped", SagaState.COMMITTED), ("on hold", SagaState.NEEDS_ATTENTION)])
def test_an_update_that_passes_through_another_value_is_awaited(
    impatient: Countermand, later: str, state: SagaState
) -> None:
    statuses = ["paid"]

    @restorable(
        read=lambda _: {"status": statuses.pop(0) if len(statuses) > 1 else statuses[0]},
        write=lambda call: statuses.append(call.value["status"]),
        sets=lambda _: {"status": "shipped"},
        locks="order",
    )
    def ship(what: str) -> None:
        del what
        statuses[:] = ["packing", later]
        raise TimeoutError

    report = impatient.wrap(agent_with(ship, "a"), on_rollback="return").invoke(GO).report

    assert (report.state, statuses) == (state, [later])


def test_reads_outlast_an_outage_too(sagas: Countermand, api: FlakyApi) -> None:
    @read_only
    def look(what: str) -> str:
        """Read a value."""
        return api.get(what)

    with sagas.transaction():
        api.failing_reads = 4
        assert look("a") == "old"
        api.failing_reads = 4
        api.tool("read")("a")

    assert api.drain() == {"a": 1}


async def test_a_retry_overtakes_an_attempt_that_hangs(sagas: Countermand) -> None:
    keys: list[str] = []

    @compensable(undo=lambda _: None, undo_by="key", timeout=timedelta(seconds=0.5), refusals=())
    async def charge(what: str, idempotency_key: str) -> str:
        """Charge a card."""
        keys.append(idempotency_key)
        if len(keys) == 1:
            await asyncio.Event().wait()
        return what

    result = await sagas.wrap(agent_with(charge, "card")).ainvoke(GO)

    assert (result.report.state, keys) == (SagaState.COMMITTED, [keys[0]] * 2)


async def test_an_async_attempt_that_hangs_is_cancelled_and_resent(sagas: Countermand) -> None:
    tickets: list[str] = []

    @compensable(
        undo=lambda _: tickets.clear(),
        probe=lambda _: bool(tickets),
        lands_within=WINDOW,
        visible_within=WINDOW,
        timeout=timedelta(seconds=0.5),
        refusals=(),
    )
    async def file_ticket(what: str, call: StepContext) -> str:
        """File a ticket."""
        if call.attempt == 1:
            await asyncio.Event().wait()
        tickets.append(what)
        return what

    result = await sagas.wrap(agent_with(file_ticket, "printer")).ainvoke(GO)

    assert (result.report.state, tickets) == (SagaState.COMMITTED, ["printer"])


async def test_a_cancelled_run_does_not_wait_for_its_deadline(sagas: Countermand, api: FlakyApi) -> None:
    api.faults["b"] = ["request lost"]
    settings = sagas.settings.model_copy(update={"recovery_seconds": 600})

    async def has_failed() -> bool:
        return bool(api.requests["b"])

    # The shared application would outlive the provider, and its exit would wait for a probe that can't succeed.
    async with Countermand(name="patient", settings=settings) as patient:
        agent = patient.wrap(agent_with(api.tool("probe", window=None), "a", "b"))
        run = asyncio.create_task(agent.ainvoke(GO))
        await until(has_failed)
        run.cancel()
        async with asyncio.timeout(20):
            await asyncio.wait([run])

    assert (api.drain(), len(api.requests["b"])) == ({}, 1)


async def test_a_stalled_attempt_that_lands_after_its_resend_is_reported(sagas: Countermand) -> None:
    attempts: list[StepContext] = []

    @compensable(undo=lambda _: None, probe=lambda _: None, lands_within=WINDOW, visible_within=WINDOW, refusals=())
    def file_ticket(what: str, call: StepContext) -> str:
        """Open a ticket."""
        attempts.append(call)
        if call.attempt == 1:
            raise TimeoutError
        return what

    sagas.add(file_ticket)
    report = (await sagas.wrap(agent_with(file_ticket, "printer")).ainvoke(GO)).report
    # This is what a worker does whose attempt returns after Temporal has given it up.
    await report_late(
        await sagas.client(), LateResult(tool="file_ticket", call=attempts[0], result={"value": "second"})
    )

    async def needs_attention() -> bool:
        return (await current(sagas, report)).state is SagaState.NEEDS_ATTENTION

    assert report.state is SagaState.COMMITTED
    await until(needs_attention)
    assert [(each.step_no, each.tool) for each in (await current(sagas, report)).residuals] == [(2, "file_ticket")]


async def test_an_attempt_that_returns_another_result_than_its_probe_is_reported(sagas: Countermand) -> None:
    have_committed, attempts = threading.Event(), list[StepContext]()

    @compensable(undo=lambda _: None, probe=lambda _: "a", probe_by="key", timeout=timedelta(seconds=0.3), refusals=())
    def rent_server(what: str, call: StepContext) -> str:
        """Rent a server."""
        attempts.append(call)
        have_committed.wait()
        return what

    sagas.add(rent_server)
    reports = [(await sagas.wrap(agent_with(rent_server, what)).ainvoke(GO)).report for what in ("a", "b")]
    have_committed.set()
    for attempt in attempts:
        late = (await sagas.client()).get_workflow_handle(f"{LATE}{attempt.step_id}/1")
        await until(lambda late=late: if_found(late.describe()))
        await late.result()

    assert [report.state for report in reports] == ["committed", "committed"]
    assert [(await current(sagas, report)).state for report in reports] == ["committed", "needs_attention"]


def test_a_blocking_attempt_that_succeeds_after_the_deadline_is_kept(impatient: Countermand) -> None:
    servers: list[str] = []

    @compensable(
        undo=lambda _: servers.clear(), probe=lambda _: bool(servers), timeout=timedelta(seconds=0.3), refusals=()
    )
    def create_server(what: str) -> str:
        """Create a server."""
        # Its SDK waits for a lost request, and then retries.
        threading.Event().wait(2 * SHORT_DEADLINE)
        servers.append(what)
        return what

    impatient.add(create_server)
    assert (state_after(impatient, agent_with(create_server, "web")), servers) == (SagaState.COMMITTED, ["web"])


# Past the pivot.


@pytest.mark.parametrize(("fault", "requests"), [("late", 1), ("request lost", 2)])
def test_a_late_mail_needs_no_person(impatient: Countermand, api: FlakyApi, fault: RequestFault, requests: int) -> None:
    api.delay = 2 * SHORT_DEADLINE
    api.faults["mail"] = [fault]
    mail = api.tool("mail", window=timedelta(seconds=3 * SHORT_DEADLINE))
    model = Scripted(script=["key:a", "mail:mail", "key:b"])
    agent: Any = impatient.wrap(create_agent(model, [api.tool("key"), mail], checkpointer=InMemorySaver()))

    result: Any = agent.invoke(GO, THREAD)
    assert result["__interrupt__"][0].value["pending"]["tool"] == "mail"
    while "__interrupt__" in result:
        assert result.report.state is SagaState.OPEN
        result = agent.invoke(None, THREAD)

    assert (result.report.state, api.drain()) == (SagaState.COMMITTED, {"a": 1, "mail": 1, "b": 1})
    assert len(api.requests["mail"]) == requests


@pytest.mark.parametrize("outbox", [False, True])
def test_a_served_run_outlasts_its_deadline_past_the_pivot(impatient: Countermand, api: FlakyApi, outbox: bool) -> None:
    api.delay = 2 * SHORT_DEADLINE
    api.faults["mail"] = ["late"]
    mail = api.tool("mail", window=None, outbox=outbox)

    turn = impatient.chat(impatient.serve(agent_with(mail, "mail"), name="mailer")).say("go")

    assert (turn.ending, api.drain()) == ("committed", {"mail": 1})


# Outages of the model.


class ModelError(Exception):
    def __init__(self, status_code: int) -> None:
        self.status_code = status_code


def test_a_served_run_outlasts_an_outage_of_its_model(sagas: Countermand, api: FlakyApi) -> None:
    model = says(asks("nothing", what="a"), ModelError(529), ConnectionError(), asks("nothing", what="b"), "Done.")

    turn = sagas.chat(sagas.serve(create_agent(model, [api.tool("nothing")]), name="travel")).say("go")

    assert (turn.ending, turn.text, api.drain()) == ("committed", "Done.", {"a": 1, "b": 1})


def test_so_does_a_subagent_within_a_tool(sagas: Countermand, api: FlakyApi) -> None:
    inner: Any = create_agent(says(asks("nothing", what="a"), ModelError(503), "Booked."), [api.tool("nothing")])

    def delegate() -> str:
        """Let a subagent book."""
        return inner.invoke(GO)["messages"][-1].text

    outer = sagas.wrap(create_agent(says(asks("delegate"), "Done."), [delegate]), reads=["delegate"])
    turn = sagas.chat(sagas.serve(outer, name="travel")).say("go")

    assert (turn.ending, api.drain()) == ("committed", {"a": 1})


@pytest.mark.parametrize("errors", [[ModelError(400)], [ModelError(529)] * 50])
def test_a_model_that_does_not_recover_rolls_its_run_back(
    impatient: Countermand, api: FlakyApi, errors: list[Exception]
) -> None:
    model = says(asks("nothing", what="a"), *errors, "Done.")

    turn = impatient.chat(impatient.serve(create_agent(model, [api.tool("nothing")]), name="travel")).say("go")

    assert (turn.ending, api.drain()) == ("compensated", {})


def test_langchains_middleware_retries_a_model_in_the_users_process(sagas: Countermand, api: FlakyApi) -> None:
    model = says(asks("nothing", what="a"), ModelError(529), ModelError(529), "Done.")
    agent = create_agent(model, [api.tool("nothing")], middleware=[ModelRetryMiddleware(initial_delay=0)])

    assert (state_after(sagas, agent), api.drain()) == (SagaState.COMMITTED, {"a": 1})


def test_a_resume_adopts_the_call_of_a_run_that_is_still_alive(sagas: Countermand, api: FlakyApi) -> None:
    api.faults["a"] = ["request lost"]
    has_failed = threading.Event()

    def probe(call: Call) -> str | None:
        has_failed.set()
        return "ok" if api.get(call.args["what"]) == "new" else None

    tool = api.tool("probe", window=timedelta(seconds=3), probe=probe)
    agent = sagas.wrap(agent_with(tool, "a", "b", checkpointer=InMemorySaver()))
    with ThreadPoolExecutor(1) as thread:
        thread.submit(agent.invoke, GO, THREAD, durability="sync")
        has_failed.wait()
        result = agent.invoke(None, THREAD)

    assert (result.report.state, api.drain()) == (SagaState.COMMITTED, {"a": 1, "b": 1})
