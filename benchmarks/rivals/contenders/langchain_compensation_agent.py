# /// script
# requires-python = ">=3.14"
# dependencies = ["langchain-compensation==0.5.8", "langchain==1.2.13", "langgraph-checkpoint-sqlite==3.1.1"]
# [tool.uv]
# exclude-newer = "2026-12-17T00:00:00Z" # pins what these depend on
# ///
# pyright: basic
# pyright: reportMissingImports=false
"""langchain-compensation: an agent whose middleware undoes the completed tool calls when one fails.

A scripted model calls the four tools in order, so that no LLM is involved.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import providers
from langchain_compensation import CheckpointMiddleware, CompensationLog, SagaCriticalFailure, create_comp_agent
from langchain_compensation.retry import ResourceUnavailableStrategy
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, BaseMessage, ToolMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langchain_core.runnables import Runnable, RunnableConfig
from langchain_core.tools import StructuredTool
from langgraph.checkpoint.sqlite import SqliteSaver

TRANSIENT = ResourceUnavailableStrategy(["no response", "service unavailable", "idempotency_key_in_use"])
"""The errors after which a call is repeated."""


class ScriptedModel(BaseChatModel):
    """Calls one tool per turn, and stops after the last one or after an error."""

    @property
    def _llm_type(self) -> str:
        return "scripted"

    def bind_tools(self, _tools: object, **_options: object) -> ScriptedModel:
        """Accept the tools: the script knows them."""
        return self

    def _generate(self, messages: list[BaseMessage], *_args: object, **_options: object) -> ChatResult:
        results = [message for message in messages if isinstance(message, ToolMessage)]
        answer = AIMessage("done")
        if len(results) < len(providers.STEPS) and all(result.status == "success" for result in results):
            step = providers.STEPS[len(results)]
            order = next(message.text for message in messages if message.type == "human")
            answer = AIMessage("", tool_calls=[{"name": step, "args": {"order": order}, "id": f"call-{len(results)}"}])
        return ChatResult(generations=[ChatGeneration(message=answer)])


def tool(name: str, call: Callable[[str, str], object], step: str) -> StructuredTool:
    """A tool that makes a step's call, or undoes it."""

    def run(order: str) -> object:
        return call(step, order)

    return StructuredTool.from_function(run, name=name, description=name)


class AgentDesk:
    """Runs an agent for each order."""

    def __init__(self, checkpointer: SqliteSaver) -> None:
        self._checkpointer = checkpointer

    async def place(self, order: str) -> bool:
        """Run the agent."""
        return await self._run(order, {"messages": [("user", order)]}, CompensationLog())

    async def edit(self, order: str) -> None:
        """Run the agent, and then again from the thread's first checkpoint, as LangGraph's documentation does."""
        await self.place(order)
        agent = self._agent(CompensationLog())
        *_, first = agent.get_state_history(_thread(order))  # pyright: ignore[reportAttributeAccessIssue]
        await asyncio.to_thread(agent.invoke, {"messages": [("user", f"{order}-edited")]}, first.config)

    async def recover(self, order: str) -> bool:
        """Restore the compensation log, as the documentation does, and continue the agent from its checkpoint."""
        restored = CheckpointMiddleware(checkpointer=self._checkpointer).restore_from_failure({"thread_id": order})
        return await self._run(order, None, restored or CompensationLog())

    async def _run(self, order: str, request: object, log: CompensationLog) -> bool:
        try:
            await asyncio.to_thread(self._agent(log).invoke, request, _thread(order))
        except SagaCriticalFailure:
            return True
        return False

    def _agent(self, log: CompensationLog) -> Runnable:
        # Without a shared log, the middleware forgets a call when the model's next turn begins.
        return create_comp_agent(
            ScriptedModel(),
            [
                *(tool(step, providers.call, step) for step in providers.STEPS),
                *(tool(f"undo_{step}", providers.undo, step) for step in providers.STEPS),
            ],
            compensation_mapping={step: f"undo_{step}" for step in providers.STEPS},
            state_mappers={step: lambda _result, params: params for step in providers.STEPS},
            shared_log=log,
            retry_strategies=[TRANSIENT],
            max_retries=providers.ATTEMPTS - 1,
            retry_backoff=providers.FIRST_DELAY_S,
            checkpointer=self._checkpointer,
            use_checkpointing=True,
        )


def _thread(order: str) -> RunnableConfig:
    return {"configurable": {"thread_id": order}}


@asynccontextmanager
async def open_desk(folder: Path) -> AsyncGenerator[AgentDesk]:
    """Open the checkpoints."""
    with SqliteSaver.from_conn_string(str(folder / "checkpoints.sqlite")) as checkpointer:
        yield AgentDesk(checkpointer)
