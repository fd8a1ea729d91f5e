# LangGraph's graphs and states are partly untyped.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false
"""Lets a question pause a run whose graph has ended.

Only the end of a run shows that no call will make up for a refusal. No task is left then that could raise an interrupt.
So the last checkpoint lists the interrupt for a task that the graph does not have::

    invoke("A table, and cancel 17")    the graph ends; the question is listed, and the saga pauses
    invoke(Command(resume="yes"))       the question is withdrawn; no node runs, and the run reaches its end again
    invoke(Command(resume="I mean 71")) the same, but the words are the graph's next message, in the same saga

LangGraph's own snapshots leave that task out, so the wrapped graph adds it.
"""

import uuid
from dataclasses import replace
from typing import Any

from langchain_core.messages import AIMessage, HumanMessage, convert_to_messages
from langgraph.channels import LastValue
from langgraph.checkpoint.base import CheckpointTuple
from langgraph.types import Interrupt, PregelTask, StateSnapshot

from countermand.agents.langgraph.internals import AnyGraph, interrupts_by_task
from countermand.agents.langgraph.threads import conversation
from countermand.agents.langgraph.threads.thread import GraphThread
from countermand.agents.langgraph.transaction.message_forms import in_form_of, is_from_model
from countermand.agents.messages import NoticeKind, as_notice
from countermand.saga.client.loop_bridge import WaitingCaller

ASKER = "countermand_question"
"""The name of that task."""

TASK_ID = str(uuid.uuid5(uuid.NAMESPACE_OID, ASKER))


async def list_question(thread: GraphThread, question: Interrupt, caller: WaitingCaller) -> None:
    """Add a question to the thread's newest checkpoint."""
    head = replace(thread, checkpoint_id=None)
    if saved := await head.read(head.config, caller):
        await replace(head, start=saved.checkpoint["id"]).set_interrupts(TASK_ID, (question,), caller)


def after_response(question: Interrupt, output: object) -> Interrupt:
    """Put the model's response before a question. At an interrupt, a chat server shows nothing else."""
    match output:
        case {"messages": [*_, last]} if is_from_model(last):
            response = convert_to_messages([last])[0].text
            return replace(question, value=f"{response}\n\n{question.value}".strip())
        case _:
            return question


def with_question(state: StateSnapshot, saved: CheckpointTuple | None) -> StateSnapshot:
    """Add the question that a checkpoint lists to its snapshot."""
    interrupts = interrupts_by_task(saved).get(TASK_ID) if saved else None
    if not interrupts:
        return state
    task = PregelTask(TASK_ID, ASKER, (ASKER,), interrupts=interrupts)
    return state._replace(
        next=(*state.next, ASKER), tasks=(*state.tasks, task), interrupts=(*state.interrupts, *interrupts)
    )


def takes_messages(graph: AnyGraph) -> bool:
    """Whether a customer's words can be the input of a graph."""
    builder: Any = getattr(graph, "builder", None)
    return builder is not None and "messages" in builder.schemas[builder.input_schema]


async def as_next_message(thread: GraphThread, question: str, words: str, caller: WaitingCaller) -> dict[str, object]:
    """The input with which the model reads a customer's words, after the question that it has not seen."""
    messages = await conversation.messages_of(thread, caller)
    added = in_form_of(messages, [as_notice(AIMessage(question), NoticeKind.QUESTION), HumanMessage(words)])
    # Without a reducer, the input replaces the whole list.
    has_reducer = not isinstance(thread.graph.channels["messages"], LastValue)
    return {"messages": [*([] if has_reducer else messages), *added]}
