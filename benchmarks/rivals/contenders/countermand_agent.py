# LangGraph's graphs and states are partly untyped.
# pyright: reportUnknownVariableType=false, reportUnknownArgumentType=false
"""Countermand: a wrapped LangGraph agent, whose tool declares an undo and a probe.

A scripted model calls the tool for the four steps in order, so that no LLM is involved.
"""

import asyncio
import os
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, override

import providers
from langchain.agents import create_agent
from langchain.tools import tool
from langchain_core.messages import AIMessage, BaseMessage, ToolMessage
from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver

from countermand import (
    Call,
    Countermand,
    CountermandError,
    SagaReport,
    SagaState,
    Settings,
    UndoResult,
    compensable,
)
from countermand.saga.audit.keys import KEY_FILE, create_development_key
from countermand.saga.recovery.terminated_saga import recover as recover_terminated
from countermand.testing import OfflineModel


def undo_by_key(call: Call) -> UndoResult:
    """Undo the call that had this key."""
    return UndoResult(effective=providers.undo(call.args["step"], call.args["order"], call.key)["undone"])


def find_by_key(call: Call) -> str | None:
    """Look up the call that had this key."""
    return "done" if providers.has_landed(call.args["step"], call.key) else None


@compensable(
    undo=undo_by_key,
    undo_by="fenced_key",
    probe=find_by_key,
    probe_by="key",
    refusals=(providers.Refused,),
)
@tool
def call_with_key(step: str, order: str, idempotency_key: str) -> str:
    """Make a step of an order."""
    providers.call(step, order, idempotency_key)
    return "done"


def undo_by_order(call: Call) -> UndoResult:
    """Undo what the provider lists for the order."""
    return UndoResult(effective=providers.undo(call.args["step"], call.args["order"])["undone"])


def find_by_order(call: Call) -> str | None:
    """Look up what the provider lists for the order."""
    return "done" if providers.find(call.args["step"], call.args["order"]) else None


@compensable(undo=undo_by_order, probe=find_by_order, refusals=(providers.Refused,))
@tool
def call_without_key(step: str, order: str) -> str:
    """Make a step of an order."""
    providers.call(step, order)
    return "done"


TOOL = call_with_key if providers.HAVE_KEYS else call_without_key


class Clerk(OfflineModel):
    """Makes one step per turn for the order that its user has named, and stops after the last one or after an error."""

    @override
    def answer(self, messages: list[BaseMessage]) -> AIMessage:
        results = [message for message in messages if isinstance(message, ToolMessage)]
        if len(results) == len(providers.STEPS) or any(result.status == "error" for result in results):
            return AIMessage("Done.")
        order = next(message.text for message in messages if message.type == "human")
        step = providers.STEPS[len(results)]
        return AIMessage("", tool_calls=[{"name": TOOL.name, "args": {"step": step, "order": order}, "id": step}])


class CountermandDesk:
    """Runs the agent on a thread for each order."""

    def __init__(self, sagas: Countermand, checkpointer: AsyncSqliteSaver) -> None:
        self._sagas = sagas
        self._agent: Any = sagas.wrap(create_agent(Clerk(), [TOOL], checkpointer=checkpointer), on_fork="undo")
        self._runs: dict[str, asyncio.Task[object]] = {}

    async def place(self, order: str) -> None:
        """Run the agent, with the order as the request's idempotency key."""
        config = RunnableConfig(configurable={"thread_id": order, "idempotency_key": order})
        await self._run(order, {"messages": [order]}, config)

    async def edit(self, order: str) -> None:
        """Run the agent, and then again from the thread's first checkpoint."""
        await self.place(order)
        history = [state async for state in self._agent.aget_state_history(_thread(order))]
        await self._run(order, {"messages": [f"{order}-edited"]}, history[-1].config)

    async def recover(self, order: str) -> bool:
        """Resume the run of a process that has died, and wait until its saga has ended."""
        report = await self._report(order)
        if report.state is SagaState.OPEN and order not in self._runs:
            await self._run(order, None, _thread(order))
        # In a deployment, the janitor does this every 10 seconds. It only affects a saga that was terminated.
        await recover_terminated(await self._sagas.client(), report.id)
        while (report := await self._report(order)).state in {SagaState.OPEN, SagaState.COMPENSATING}:  # noqa: ASYNC110 - another process may end it
            await asyncio.sleep(1)
        return report.state is SagaState.NEEDS_ATTENTION

    async def cancel(self, order: str) -> None:
        """Cancel the run's task."""
        self._runs[order].cancel()

    async def terminate(self, order: str) -> None:
        """Terminate the saga's workflow."""
        report = await self._report(order)
        client = await self._sagas.client()
        await client.get_workflow_handle(report.id).terminate()

    async def _run(self, order: str, request: object, config: RunnableConfig) -> None:
        run = self._runs[order] = asyncio.create_task(self._agent.ainvoke(request, config))
        # A run that is rolled back raises SagaRolledBack, or the error or the cancellation that has ended it.
        with suppress(CountermandError, providers.Unavailable, asyncio.CancelledError):
            await run

    async def _report(self, order: str) -> SagaReport:
        report = await self._sagas.areport(self._agent, _thread(order))
        if report is None:
            raise LookupError(f"{order} has no saga")
        return report


def _thread(order: str) -> RunnableConfig:
    return {"configurable": {"thread_id": order}}


@asynccontextmanager
async def open_desk(folder: Path) -> AsyncGenerator[CountermandDesk]:
    """Open the checkpoints, and connect."""
    # The faults share a namespace, and all processes of a namespace must use the same database.
    shared = folder.with_name("countermand-state")
    if not (shared / KEY_FILE).exists():
        shared.mkdir(exist_ok=True)
        create_development_key(shared)
    settings = Settings(temporal_host=os.environ["TEMPORAL_HOST"], state_folder=shared, accept_plain_payloads=True)
    async with (
        AsyncSqliteSaver.from_conn_string(str(folder / "checkpoints.sqlite")) as checkpointer,
        # With a name of its own, this process does not continue the sagas of earlier faults.
        Countermand(TOOL, name=folder.name, settings=settings) as sagas,
    ):
        yield CountermandDesk(sagas, checkpointer)
