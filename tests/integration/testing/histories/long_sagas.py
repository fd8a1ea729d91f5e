# LangGraph's graphs and states are partly untyped.
# pyright: reportUnknownVariableType=false
"""The golden sagas of an application, with an audit log. Each function returns the ids of the workflows to record."""

import asyncio
from collections.abc import Awaitable, Callable
from datetime import timedelta
from typing import Any

import pytest
from langchain.agents import create_agent
from langgraph.checkpoint.memory import InMemorySaver

from countermand import (
    Countermand,
    KeepOpenMiddleware,
    Plan,
    PlannedStep,
    SagaReport,
    SagaRolledBack,
    Toolset,
    compensable,
)
from countermand.operations import Completion, complete
from countermand.runtime.client import options_of
from countermand.saga import PlannedSaga
from countermand.saga.history.requests import if_found
from countermand.saga.locks.service import shard_of
from countermand.testing import until
from tests.support.own_graphs import THREAD, Obedient
from tests.support.providers.slow_bank import BOOKS, SLOW_BANK, awaited

HOUR = timedelta(hours=1)


@compensable(undo=lambda: None, locks=["seat:{what}"])
def take_seat(what: str) -> str:
    """Take a seat."""
    return what


TOOLS = Toolset(SLOW_BANK, take_seat)


def _agent(sagas: Countermand) -> Any:  # noqa: ANN401 - LangGraph's types are partly unknown
    tools = SLOW_BANK.declared
    agent: Any = create_agent(
        Obedient(script=()), tools, middleware=[KeepOpenMiddleware()], checkpointer=InMemorySaver()
    )
    return sagas.wrap(agent, keep_open=HOUR)


def _plan(*calls: str) -> Plan:
    return Plan(
        steps=tuple(PlannedStep(tool=tool, args={"what": what}) for tool, what in (c.split(":") for c in calls))
    )


async def _run(sagas: Countermand, plan: Plan, saga_id: str) -> SagaReport:
    plan, client = plan.model_copy(update={"options": options_of(sagas.settings)}), await sagas.client()
    return await client.execute_workflow(PlannedSaga.run, plan, id=saga_id, task_queue=sagas.task_queue)


async def own_graph(sagas: Countermand, _name: str) -> list[str]:
    """Two messages; a refusal in the second undoes the first."""
    agent = _agent(sagas)
    await agent.ainvoke({"messages": ["book_item:flight"]}, THREAD)
    with pytest.raises(SagaRolledBack) as rolled_back:
        await agent.ainvoke({"messages": ["book_item:car"]}, THREAD)
    return [rolled_back.value.report.id]


async def outbox_revoked(sagas: Countermand, name: str) -> list[str]:
    await _run(sagas, _plan("mail_later:receipt", "book_item:room"), name)
    assert (await sagas.arevoke(name, by="golden", reason="sent back")).state == "partly_compensated"
    return [name]


async def pending(sagas: Countermand, name: str) -> list[str]:
    """A call that its probe ends after a hint, and an undo that a completion ends."""
    client, transfer = await sagas.client(), PlannedStep(tool="slow_transfer", args={"refund_within": "P1D"})
    running = asyncio.create_task(_run(sagas, Plan(steps=(transfer, *_plan("book_item:car").steps)), name))
    call = await awaited(client, name)
    BOOKS[name].transfer = "paid"
    await complete(client, Completion(key=call.key, status="changed"))
    await complete(client, Completion(key=(await running).pending[0].key, status="done"))
    await client.get_workflow_handle(f"residuals/{name}").result()
    return [name]


async def locks(sagas: Countermand, name: str) -> list[str]:
    """A plan waits until a block has committed."""
    client = await sagas.client()

    async def waits() -> object:
        # Not by a query: during a local activity, that splits a workflow task, whose time then differs in a replay.
        history = await if_found(client.get_workflow_handle(name).fetch_history())
        return history and any(event.HasField("timer_started_event_attributes") for event in history.events)

    async with sagas.transaction() as holder:
        await take_seat.ainvoke({"what": "1A"})
        waiter = asyncio.create_task(_run(sagas, _plan("take_seat:1A"), name))
        await until(waits)
    assert (await waiter).state == "committed"
    return [name, holder.id, shard_of("seat:1A")]


async def graph_messages(sagas: Countermand, session: str) -> list[str]:
    chat = sagas.chat(sagas.serve(_agent(sagas), name="travel"), session=session)
    texts = ("book_item:flight", "commit_transaction:")
    assert [(await chat.asay(text)).ending for text in texts] == ["open", "committed"]
    await (handle := (await sagas.client()).get_workflow_handle(session)).signal("countermand.close")
    await handle.result()
    return [f"{session}/s1", f"{session}/t1", f"{session}/t2", f"{session}/m1", f"{session}/m2", session]


LONG_SAGAS: dict[str, Callable[[Countermand, str], Awaitable[list[str]]]] = {
    make.__name__.replace("_", "-"): make for make in (own_graph, outbox_revoked, pending, locks, graph_messages)
}
