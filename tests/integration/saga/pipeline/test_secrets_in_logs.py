"""No logger shows a secret that the error of an application's function quotes, at any level."""

import logging
import uuid
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from typing import Any

import pytest
from langchain.agents import create_agent
from temporalio import workflow
from temporalio.worker import Worker

from countermand import (
    Countermand,
    CountermandError,
    CountermandPlugin,
    Money,
    Policy,
    SagaRolledBack,
    ToolRefused,
    Toolset,
    ToolUnavailable,
    compensable,
    restorable,
)
from countermand.saga import workflow_saga
from countermand.saga.model.masking import SECRET
from countermand.testing import ScriptCall, ScriptedModel, ScriptStep, temporal_local

PASSWORD = uuid.uuid4().hex[:12]
OF_TOOLS = ["call", "undo", "undoable", "probe", "success", "price", "owns", "read"]
POLICY = Policy(limits={"saga": {"money": Money(amount=100, currency="usd")}})

failing: set[str] = set()
"""The functions whose next call fails."""


def function(name: str, result: object = None) -> Callable[..., Any]:
    def run(_call: object, *_report: object) -> object:
        if name in failing:
            failing.remove(name)
            cause = OSError(f"no connection to postgres://shop:{PASSWORD}@db.example/orders")
            raise RuntimeError(f"password={PASSWORD} was not accepted") from cause
        return result

    return run


@compensable(
    undo=function("undo"),
    undoable=function("undoable", result=True),
    success=function("success", result=True),
    price=function("price", Money(amount=1, currency="usd")),
    owns=function("owns", result=True),
    alternatives=(),
)
def book_suite() -> str:
    """Book a suite."""
    return function("call", "booked")(None)


@compensable(
    undo=function("unlock"), probe=function("probe", 7), probe_by="key", price="free", visible_within=timedelta()
)
def lock_suite(idempotency_key: str) -> int:
    """Lock it. The response is lost."""
    raise ToolUnavailable(f"no response to {idempotency_key}")


@restorable(
    read=function("read", {"name": "Ada"}),
    write=function("write"),
    sets=lambda _call: {"name": "Ada"},
    locks="suite",
    price="free",
    visible_within=timedelta(),
)
def rename_suite() -> None:
    """Rename it."""


@compensable(undo=function("refund"), price="free")
def pay_for_suite() -> None:
    """Pay for it."""
    raise ToolRefused("declined")


def tools_for(name: str) -> list[Any]:
    """The calls of a saga that runs this function."""
    first = {"probe": lock_suite, "read": rename_suite}.get(name, book_suite)
    return [first] if name in {"probe", "check"} else [first, pay_for_suite]


def wrapped(_sagas: Countermand, graph: Any) -> None:
    graph.invoke({"messages": ["A suite"]})


def served(sagas: Countermand, graph: Any) -> None:
    sagas.chat(sagas.serve(graph, name=uuid.uuid4().hex)).say("A suite")


@pytest.fixture(autouse=True)
def log_everything(caplog: pytest.LogCaptureFixture, name: str) -> None:
    caplog.set_level(logging.DEBUG)
    failing.clear()
    failing.add(name)


@pytest.mark.parametrize("enter", [wrapped, served])
@pytest.mark.parametrize("name", [*OF_TOOLS, "notice", "check"])
def test_the_log_of_a_graph(
    sagas: Countermand, caplog: pytest.LogCaptureFixture, name: str, enter: Callable[[Countermand, Any], None]
) -> None:
    steps = [ScriptStep(calls=[ScriptCall(tool=tool.name, args={})]) for tool in tools_for(name)]
    agent = create_agent(ScriptedModel(steps=[*steps, ScriptStep(say="Done.")]), tools_for(name))
    graph = sagas.wrap(agent, policy=POLICY, notice=function("notice", "Sorry."), check=function("check", result=True))

    with suppress(CountermandError, RuntimeError):
        enter(sagas, graph)

    assert not failing
    assert PASSWORD not in caplog.text


@pytest.mark.parametrize("name", OF_TOOLS)
def test_the_log_of_a_block(sagas: Countermand, caplog: pytest.LogCaptureFixture, name: str) -> None:
    with suppress(CountermandError, RuntimeError), sagas.transaction(policy=POLICY):
        for tool in tools_for(name):
            tool.invoke({})

    assert not failing
    assert PASSWORD not in caplog.text


@workflow.defn(sandboxed=False)
class Booking:
    @workflow.run
    async def run(self) -> None:
        with suppress(SagaRolledBack):
            async with workflow_saga(policy=POLICY) as saga:
                await saga.run(book_suite, {})
                raise RuntimeError(f"password={PASSWORD}")


@pytest.mark.parametrize("name", ["undo", "owns"])
async def test_the_log_of_an_own_workflow_keeps_the_masked_traceback(caplog: pytest.LogCaptureFixture) -> None:
    async with (
        temporal_local(CountermandPlugin(Toolset(book_suite))) as client,
        Worker(client, task_queue="bookings", workflows=[Booking]),
    ):
        await client.execute_workflow(Booking.run, id=uuid.uuid4().hex, task_queue="bookings")

    assert PASSWORD not in caplog.text
    assert f"OSError: no connection to postgres://{SECRET}@db.example/orders" in caplog.text
