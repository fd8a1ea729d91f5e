"""Finds the other calls of a model's message when one of them starts, so that they are made in their order."""

from uuid import UUID

from langchain_core.messages import ToolCall, ToolMessage

from countermand.agents.langgraph.calls.parallel_calls import (
    ParallelCall,
    ParallelCallOrder,
    ParallelCallSlot,
    ParallelCallStatus,
)
from countermand.agents.langgraph.calls.task_context import TaskContext
from countermand.agents.langgraph.graph_tools import UNDECLARED_TOOL
from countermand.agents.langgraph.internals import current_messages
from countermand.agents.langgraph.task_positions import node_of
from countermand.agents.langgraph.tracking.completion import TrackedGraphRun
from countermand.agents.langgraph.transaction.message_forms import last_calls
from countermand.agents.langgraph.transaction.transaction import Transaction
from countermand.saga.model.types import EffectKind


class CallSlots:
    """The calls of each message of one run that has several."""

    def __init__(self, transaction: Transaction) -> None:
        self._transaction = transaction
        self._calls = transaction.calls
        self._call_orders: dict[object, ParallelCallOrder] = {}

    def assign(
        self, task: TaskContext, graph: TrackedGraphRun, name: str, call_id: str | None, *, task_id: str, task_run: UUID
    ) -> ParallelCallSlot | None:
        """Return a call's slot among the parallel calls of its message, if there are any."""
        # An agent's task gets only its own call, and the last node with a state got that before the model answered.
        messages = current_messages() or task.messages
        asked, answers = last_calls(messages, graph.last_response)
        if len(asked) <= 1:
            return None
        position = task.position
        # An agent has a task for each call, and another graph one for all. A retry of that one begins again.
        superstep = (position[:-1], position[-1].graph, position[-1].step)
        made_in = superstep if task.only_call else task_run
        key = (made_in, *(call["id"] for call in asked))
        if key not in self._call_orders:
            calls = [self._parallel_call(call, answers.get(call["id"]), task) for call in asked]
            # The tools of a message start in several threads.
            self._call_orders.setdefault(key, ParallelCallOrder(calls))
        siblings = self._call_orders[key]
        call = siblings.begin(name, call_id, task_id)
        return call and ParallelCallSlot(siblings, call)

    def _parallel_call(self, call: ToolCall, answer: ToolMessage | None, task: TaskContext) -> ParallelCall:
        """Describe a call of a message. It may have ended already, before the run was paused."""
        in_subgraph = len(node_of(task.position)) > 1
        declared = self._transaction.graph_tools.declarations(call["name"], in_subgraph=in_subgraph)
        # Until the call begins, it may be that of any tool with its name. Others wait longest for one with an undo.
        tool = max(declared, key=lambda each: each.effect is EffectKind.COMPENSABLE, default=UNDECLARED_TOOL)
        sibling = ParallelCall(call["name"], call["id"], tool)
        # A call that has ended in a paused superstep has no answer in the state yet. Only the table knows of it.
        if made := self._calls.calls_in_superstep(task.position, call["id"]):
            earlier = made[0]
            sibling.was_made = earlier.done
            if earlier.refusal and earlier.counts:
                sibling.status = ParallelCallStatus.FAILED
            elif earlier.has_result:
                sibling.status = ParallelCallStatus.SUCCEEDED
        if answer is not None:
            # A denial need not have the status "error". An effect without a row was answered in its tool's place.
            was_made = any(call["id"] in row.call_ids and row.done for row in self._calls.rows)
            has_failed = answer.status == "error" or (sibling.has_effect and not was_made)
            sibling.status = ParallelCallStatus.FAILED if has_failed else ParallelCallStatus.SUCCEEDED
        return sibling
