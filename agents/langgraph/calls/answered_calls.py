"""Keeps a call from being made if its thread has answered it already.

A ``ToolNode`` runs every call of the model's last message, whatever follows that message::

    model: pay(900)    review: "Denied."    tools: pay(900)    not made; the node gets "Denied." again
    model: pay(900)    tools: "Paid."       tools: pay(900)    not made; the node gets "Paid." again
    model: pay(900)    tools: "Declined."   tools: pay(900)    made: the graph tries the tool's own refusal again

A hand-written node passes on no ids, so its call may also be the work that an answer has only acknowledged. It is
refused if an equal call was answered with an error. Otherwise ``tracking/completion.py`` fails the run, should the node
write a second answer.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple, cast

from langchain_core.messages import AIMessage, BaseMessage, ToolCall, ToolMessage

from countermand.agents.langgraph.calls.parallel_calls import ParallelCallStatus
from countermand.agents.langgraph.calls.task_context import TaskContext
from countermand.agents.langgraph.internals import current_messages
from countermand.agents.langgraph.table.rows import CallRow, fingerprint_of
from countermand.agents.langgraph.task_positions import blocked_at, node_of
from countermand.agents.langgraph.tool_arguments import comparable_json, without_defaults
from countermand.agents.langgraph.transaction.rollback_notices import describe_call
from countermand.agents.langgraph.transaction.transaction import Transaction
from countermand.saga.model.masking import masked
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import EffectKind, JsonObject


class _ModelCall(NamedTuple):
    call: ToolCall
    answer: ToolMessage | None


def answer_in_thread(
    transaction: Transaction, task: TaskContext, tool: ToolSpec, chosen: object, call_id: str | None, *, excused: bool
) -> ToolMessage | None:
    """Return the thread's answer to a call, if the call is not to be made. Such a call counts as refused, or as done.

    If the call is ``excused``, its refusal rolls nothing back.

    Raises:
        ToolRefused: The call has no id, and is not to be made.
    """
    calls = transaction.calls
    of_tool = [each for each in _last_calls(task) if each.call["name"] == tool.name]
    if not any(each.answer for each in of_tool):
        return None
    args = cast("JsonObject", comparable_json(chosen))
    given = without_defaults(tool, args)
    if call_id is None:
        _refuse_if_denied(transaction, tool, given, of_tool)
        return None

    answer = next((each.answer for each in of_tool if each.call["id"] == call_id), None)
    rows = [row for row in calls.rows if row.tool == tool.name and call_id in row.call_ids]
    last = next((row for row in reversed(rows) if row.fingerprint == fingerprint_of(given)), None)
    if answer is None or _is_asked_anew(task, call_id) or _may_be_made_again(last, rows):
        return None
    if last and last.done:
        return answer

    if tool.effect is not EffectKind.READ and not any(row.is_blocked for row in rows):
        node = node_of(task.position)
        blocked = calls.add_blocked(blocked_at(node[:-1], node[-1].graph, node[-1].step - 1), tool.name, given, call_id)
        blocked.description = describe_call(tool.name, args)
        blocked.declare(tool.optional, excused=excused)
        blocked.refuse(masked(f"{tool.name}: {answer.text:.200}"))
    # To LangChain's callbacks, a denial without the status "error" looks like a result.
    for run_id, slot in task.slots.copy().items():
        if slot.call.call_id == call_id:
            del task.slots[run_id]
            slot.siblings.end(slot.call, ParallelCallStatus.FAILED)
    return answer


def _may_be_made_again(last: CallRow | None, rows: Sequence[CallRow]) -> bool:
    """Whether a call's answer is the tool's own, and does not stand for this call.

    Args:
        last: The latest of the rows that has the call's arguments.
        rows: The rows with the call's id.
    """
    if last is None:
        # The code uses the id of a finished call for another one.
        return any(row.done for row in rows)
    # The table itself gives back a result that the graph has lost.
    return last.unclaimed if last.done else bool(last.refusal) and not last.is_blocked


def _refuse_if_denied(
    transaction: Transaction, tool: ToolSpec, given: JsonObject, of_tool: Sequence[_ModelCall]
) -> None:
    """Raise if the model's calls with these arguments were all answered with errors, in the tool's place."""
    answers = [
        each.answer
        for each in of_tool
        if without_defaults(tool, cast("JsonObject", comparable_json(each.call["args"]))) == given
    ]
    calls = transaction.calls
    denials = [each for each in answers if each and each.status == "error" and calls.is_blocked(each.tool_call_id)]
    if denials and len(denials) == len(answers):
        raise transaction.own_refusal(masked(f"{tool.name}: {denials[0].text:.200}"))


def _is_asked_anew(task: TaskContext, call_id: str) -> bool:
    """Whether the node has asked a model itself, which has used the id again. Some providers only count their calls."""
    node = node_of(task.position)
    responses = [response for each in task.lineage() if node_of(each.position) == node for response in each.responses]
    return any(call["id"] == call_id for response in responses for call in response.tool_calls)


def _last_calls(task: TaskContext) -> Iterator[_ModelCall]:
    """The calls of the model's last message in each conversation that a task has, with their answers."""
    if not task.position:
        return
    for messages in (current_messages(), *_conversations_in(task.given)):
        answers: dict[str | None, ToolMessage] = {}
        for message in reversed(messages):
            if isinstance(message, ToolMessage):
                answers[message.tool_call_id] = message
            elif isinstance(message, AIMessage):
                yield from (_ModelCall(call, answers.get(call["id"])) for call in message.tool_calls)
                break


def _conversations_in(given: object) -> Iterator[Sequence[object]]:
    """The lists of messages in a task's input, under whichever key its graph keeps them."""
    fields = cast("Mapping[str, object]", given) if isinstance(given, Mapping) else getattr(given, "__dict__", {})
    values: list[object] = [given, *fields.values()]
    lists = [cast("list[object]", value) for value in values if isinstance(value, list)]
    return (each for each in lists if each and isinstance(each[-1], BaseMessage))
