"""The demo's four agents with temporalio-langgraph only: same model and provider calls, but no saga."""

import json
import operator
from datetime import timedelta
from typing import Annotated, Any, Literal, TypedDict, cast

from temporalio import activity, workflow
from temporalio.common import RetryPolicy
from temporalio.langgraph import graph

from countermand.saga.model.toolset import served_tools

with workflow.unsafe.imports_passed_through():
    from langchain_core.messages import AIMessage, AnyMessage, HumanMessage, SystemMessage, ToolMessage
    from langchain_core.messages import ToolCall as ModelCall
    from langgraph.graph import START, StateGraph
    from pydantic import BaseModel

    from countermand.agents.messages import Message
    from countermand.agents.middleware.turn_middleware import CONFIRMED
    from countermand.saga.execution.activity_context import heartbeats
    from countermand.saga.model.default_timeouts import CALL_TIMEOUT, HEARTBEAT_TIMEOUT
    from countermand.saga.model.types import JsonObject, StepContext
    from order_desk.agents import SAGA_RULES, desk
    from order_desk.stub.model import StubModel

PLAIN_GRAPH = "plain-agent"
_TRANSFER = "transfer_to_"


class Conversation(BaseModel):
    """The input of the model."""

    messages: list[Message]


class Call(BaseModel):
    """A tool call and its idempotency key."""

    tool: str
    args: JsonObject
    key: str


@activity.defn
async def ask(conversation: Conversation) -> AIMessage:
    """Call the model, with the tools of the agent that has the conversation."""
    agent = cast("Any", desk.nodes[_current_agent(conversation.messages)].bound)
    tools = [*agent.nodes["tools"].bound.tools_by_name.values()]
    prompt = SystemMessage(f"{SAGA_RULES}\n{CONFIRMED}\n")
    async with heartbeats():
        return await StubModel().bind_tools(tools).ainvoke([prompt, *conversation.messages])


def _current_agent(messages: list[AnyMessage]) -> str:
    for message in reversed(messages):
        if message.name and message.name.startswith(_TRANSFER):
            return message.name.removeprefix(_TRANSFER)
    return "concierge"


@activity.defn
async def call_tool(call: Call) -> JsonObject:
    """Call a tool."""
    tool = served_tools()[call.tool]
    made = StepContext(saga_id=call.key, step_no=1, key=call.key)
    async with heartbeats():
        result = await tool.forward(made, tool.args.model_validate(call.args))
    return result.model_dump(mode="json")


class Messages(TypedDict):
    """The conversation."""

    messages: Annotated[list[AnyMessage], operator.add]


def plain_graph() -> StateGraph[Messages, None, Messages, Messages]:
    """Create the graph: call the model, call the tools, repeat."""
    made = StateGraph(Messages)
    made.add_node("agent", _agent, metadata={"execute_in": "workflow"})
    made.add_node("tools", _tools, metadata={"execute_in": "workflow"})
    made.add_edge(START, "agent")
    made.add_edge("tools", "agent")
    made.add_conditional_edges("agent", _after_agent)
    return made


async def _agent(state: Messages) -> Messages:
    answer = await workflow.execute_activity(
        ask,
        Conversation(messages=state["messages"]),
        start_to_close_timeout=timedelta(seconds=90),
        heartbeat_timeout=HEARTBEAT_TIMEOUT,
        retry_policy=RetryPolicy(maximum_attempts=3),
    )
    return {"messages": [answer]}


async def _tools(state: Messages) -> Messages:
    last = state["messages"][-1]
    calls = last.tool_calls if isinstance(last, AIMessage) else []
    made = sum(isinstance(message, ToolMessage) for message in state["messages"])
    return {"messages": [await _answer(call, no) for no, call in enumerate(calls, start=made + 1)]}


async def _answer(call: ModelCall, no: int) -> ToolMessage:
    if call["name"].startswith(_TRANSFER):
        result: JsonObject = {"agent": call["name"].removeprefix(_TRANSFER)}
    else:
        result = await workflow.execute_activity(
            call_tool,
            Call(tool=call["name"], args=call["args"], key=f"{workflow.info().workflow_id}:{no}"),
            start_to_close_timeout=CALL_TIMEOUT,
            heartbeat_timeout=HEARTBEAT_TIMEOUT,
            retry_policy=RetryPolicy(initial_interval=timedelta(milliseconds=200), maximum_attempts=3),
        )
    return ToolMessage(content=json.dumps(result), tool_call_id=call["id"], name=call["name"])


async def _after_agent(state: Messages) -> Literal["tools", "__end__"]:
    last = state["messages"][-1]
    return "tools" if isinstance(last, AIMessage) and last.tool_calls else "__end__"


@workflow.defn
class PlainAgent:
    """One order, placed by the agents; a failure leaves a partial order behind."""

    @workflow.run
    async def run(self, text: str) -> str:
        """Place the order; returns the agent's last message."""
        result = await graph(PLAIN_GRAPH).compile().ainvoke({"messages": [HumanMessage(text)]})
        return str(result["messages"][-1].text)
