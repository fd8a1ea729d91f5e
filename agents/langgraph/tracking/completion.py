# LangGraph's graphs and states are partly untyped.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false
"""Tracks whether each agent of a run finished, and whether each call that a model requested was made.

An agent is any node that calls a chat model, whatever its name. It is finished if its model's last response ended
normally, and the graph acted on that response. These agents are not, although their graphs return without an error::

    model: book(flight)    tools: booked    model: "Next I will book the ho"         (the response is cut off)
    model: book(flight)    tools: booked    middleware: {"jump_to": "end"}           (a limit or a guardrail)
    model: book(flight)    tools: booked    node: "Sorry, no budget is left."        (the model is not asked again)
    model: book(flight)    tools: booked    model: book(hotel)    router: END        (the last call is never made)

An agent with a ``response_format`` is finished only once that response was written.

A tool with ``return_direct``, a structured response and a handoff are normal ends: the model has chosen them.

A model's call was made if a row has its id or its arguments, or if the task that has answered it has called its tool.

An early end is recorded as an ``EarlyStop``, and a call with an effect that never reaches its tool as a refusal. By
default, either one prevents the commit. Any tool without a declared effect counts as a read. A tool that does not exist
may stand for an effect, so its call is a refusal too, until the model passes the same values to one that does.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from itertools import takewhile
from typing import Any, Literal, cast

from langchain_core.messages import AIMessage, ToolCall, ToolMessage
from langgraph.types import Command, Interrupt
from pydantic_core import to_jsonable_python

from countermand.agents.langgraph.internals import STRUCTURED_RESPONSE, is_for_unknown_tool
from countermand.agents.langgraph.table.rows import CallRow, answered_ids, fingerprint_of
from countermand.agents.langgraph.table.unfinished_work import AgentId, EarlyStop
from countermand.agents.langgraph.task_positions import (
    TaskPosition,
    are_parallel,
    blocked_at,
    graph_of,
    is_below,
    is_within,
    node_of,
    path_matches,
)
from countermand.agents.langgraph.tool_arguments import without_defaults
from countermand.agents.langgraph.transaction.rollback_notices import describe_call
from countermand.agents.langgraph.transaction.transaction import Transaction
from countermand.agents.models.finish_reasons import why_incomplete
from countermand.saga.model.masking import masked
from countermand.saga.model.types import JsonObject
from countermand.tools import name_index

_NO_STRUCTURED_RESPONSE = "the agent has ended without a valid structured response"


@dataclass
class TrackedGraphRun:
    """One run of the outermost graph or of a subgraph.

    Attributes:
        parent: The position of the task that runs it.
        name: The graph's name in positions, which stays the same when the graph is run again.
        path: The names of the nodes and tools that lead to it.
        resumable: Whether its tasks can be interrupted.
        is_entrypoint: Whether it is the outermost graph, and an ``@entrypoint``.
        interrupted: Whether a task raised an interrupt, or a breakpoint was reached.
        stopped: Whether the graph has ended at that interrupt.
        interrupts: The interrupts with which it has ended.
        last_response: The last response of a model in the graph.
        messages: The messages of its state, as its last task received them.
        step: Its current superstep.
        started: When its first task has started.
        may_continue: Whether its refusals roll nothing back, because of a ``rollback`` option.
    """

    parent: TaskPosition
    name: str
    path: tuple[str, ...] = ()
    resumable: bool = False
    is_entrypoint: bool = False
    interrupted: bool = False
    stopped: bool = False
    interrupts: tuple[Interrupt, ...] = ()
    last_response: AIMessage | None = None
    messages: Sequence[object] = ()
    step: int = 0
    started: datetime = field(default_factory=partial(datetime.now, UTC))
    may_continue: bool = False

    def position_at(self, step: int) -> TaskPosition:
        """A position for what happens in a superstep, but in none of its tasks."""
        return blocked_at(self.parent, self.name, step)


@dataclass(frozen=True)
class AgentNode:
    """An agent in one of its tasks, with its model's ``responses`` in that task.

    If it ``is_prebuilt``, it clears the state's structured response for as long as it owes one.
    """

    agent: AgentId
    position: TaskPosition
    graph: TrackedGraphRun
    is_prebuilt: bool = False
    responses: list[AIMessage] = field(default_factory=list[AIMessage])


@dataclass
class _RequestedToolCall:
    """A call that a model has asked for.

    Attributes:
        agent_node: None if only a graph's state has shown the call.
        progress: The state of the call, if its tool has no effect. The table of calls has all others.
        is_edited: Whether its tool received different arguments after the run was paused for a review.
        seen: When this run has first seen it.
        asked_again: When a later response of its agent has called its tool, although it had no answer.
    """

    call: ToolCall
    graph: TrackedGraphRun
    agent_node: AgentNode | None = None
    progress: Literal["asked", "made", "failed"] = "asked"
    is_edited: bool = False
    seen: datetime = field(default_factory=partial(datetime.now, UTC))
    asked_again: datetime | None = None


_CallKey = tuple[str, str | None]
"""A call's tool and id. Two agents may use the same id."""


class CompletionTracker:
    """Records which agents stop early, and which calls never reach their tools.

    Attributes:
        continues: Whether the run continues from a checkpoint, and not from new input.
        begins_turn: Whether it continues from a pause that has ended a turn.
        settled_calls: The ids of the calls with which that turn's messages end. Its saga has judged them.
    """

    def __init__(
        self, transaction: Transaction, may_end_early: Collection[str], counts_as_read: Callable[[str], bool]
    ) -> None:
        self.continues = False
        self.begins_turn = False
        self.settled_calls: Collection[str | None] = ()
        self._transaction = transaction
        self._calls = transaction.calls
        self._unfinished = transaction.run_state.unfinished
        self._tools = transaction.graph_tools
        self._may_end_early = may_end_early
        self._counts_as_read = counts_as_read
        self._open: dict[_CallKey, _RequestedToolCall] = {}
        self._closed: set[_CallKey] = set()
        # The names that are tools for an agent, because its earlier calls of them were answered.
        self._answered_names: set[tuple[AgentId, str]] = set()
        self._stopped_graphs: list[TrackedGraphRun] = []

    def model_asked(self, agent_node: AgentNode, prompt: Sequence[object]) -> None:
        """Record a prompt, which may have messages that no state has.

        Say a subagent has stopped early after it booked a flight, so that the booking is unclaimed. If its parent runs
        it again with the booking's result in the prompt, the subagent knows of the flight, and need not repeat it.
        """
        graph = agent_node.graph
        # If a node runs the agent's whole loop, only the prompt shows the answers that it has written.
        self._match_answers(prompt, node_of(agent_node.position))
        self.read(prompt, graph, graph.step)
        self._calls.mark_read(prompt, graph_of(agent_node.position))
        if graph.last_response is not None:
            # Only the first prompt of a graph shows with what it was started.
            return
        # The work of a stopped graph goes on if the same node runs this one, with the results of all its effects.
        for stopped in self._stopped_graphs:
            is_same_work = graph.path[: len(stopped.path)] == stopped.path
            effects = self._effects_of(stopped)
            if is_same_work and all(effect.is_answered_in(prompt) for effect in effects):
                for effect in effects:
                    effect.take(effect.position)

    def _effects_of(self, graph: TrackedGraphRun) -> list[CallRow]:
        return [effect for effect in self._calls.effects() if is_within(effect.position, graph.parent, graph.name)]

    def _match_answers(self, messages: Iterable[object], task: TaskPosition) -> None:
        """Match the open calls that a task has answered with the calls that it has made."""
        answered = answered_ids(messages)
        for requested in self._open.copy().values():
            if requested.call["id"] in answered:
                self._was_made(requested, within=task)

    def _was_made(self, requested: _RequestedToolCall, *, within: TaskPosition | None) -> bool:
        """Whether a model's call was made. With other arguments, only a later call ``within`` a task counts."""
        call = requested.call

        def is_made_for_it(row: CallRow) -> bool:
            is_later_call = within is not None and is_below(row.position, within) and row.made >= requested.seen
            return is_later_call and not self._is_closer_to_other(row, requested)

        tool = name_index.current_name(call["name"])
        get_args = partial(self._arguments, call, requested.graph)
        return self._calls.match_request(tool, get_args, call["id"] or "", is_made_for_it)

    def _is_closer_to_other(self, row: CallRow, requested: _RequestedToolCall) -> bool:
        """Whether a row without an id resembles another call of its tool more, which has no row yet."""
        distance = row.distance_to(self._arguments(requested.call, requested.graph))
        with_row = {call_id for each in self._calls.rows if each.counts for call_id in each.call_ids}
        return any(
            row.distance_to(self._arguments(other.call, other.graph)) < distance
            for (name, call_id), other in self._open.copy().items()
            if name == requested.call["name"] and other.graph is requested.graph and call_id not in with_row
        )

    def model_responded(self, agent_node: AgentNode, response: AIMessage) -> None:
        """Record a model's response, which supersedes the agent's earlier ones."""
        agent_node.responses.append(response)
        agent_node.graph.last_response = response
        self._unfinished.take_up(agent_node.agent, agent_node.position)
        self._supersede_open_calls(agent_node, response)

        # The agent is not finished until its model reads the results of its calls.
        calls_tools = any(self._is_tool(agent_node.agent, call["name"]) for call in response.tool_calls)
        self._unfinished.set_midway(agent_node.agent, midway=calls_tools)
        needed_tools: list[str] = []
        for call in response.tool_calls:
            name = call["name"]
            self._open[name, call["id"]] = _RequestedToolCall(call, agent_node.graph, agent_node)
            self._retry_unknown(call, agent_node.graph)
            if self._has_effect(call, agent_node.graph) and self._transaction.is_shared(name):
                needed_tools.append(name)
        # A release that lacks one of these tools must not resume the run. That can't be required of a tool which is
        # not shared, since a node declares it only while it runs.
        self._unfinished.set_asked(agent_node.agent, needed_tools)

        if reason := why_incomplete(response):
            # The calls of a truncated response are refused, and the model is then called again.
            has_calls = bool(response.tool_calls or response.invalid_tool_calls)
            self.stop(agent_node, reason, may_be_retried=has_calls)

    def _supersede_open_calls(self, agent_node: AgentNode, response: AIMessage) -> None:
        """Account for the calls of an agent's earlier responses that are still open when it responds again."""
        called_tools = [call["name"] for call in response.tool_calls]
        for key, earlier in self._open.copy().items():
            if earlier.agent_node is None or earlier.agent_node.agent != agent_node.agent:
                continue
            may_be_discarded = not (
                earlier.asked_again or are_parallel(earlier.agent_node.position, agent_node.position)
            )
            if not self._has_effect(earlier.call, earlier.graph):
                # The model has seen how this read has ended.
                self._close(key)
            elif may_be_discarded and earlier.call["name"] in called_tools:
                # Say the node has rejected the earlier response. The call stays open, since it may yet be made.
                called_tools.remove(earlier.call["name"])
                earlier.asked_again = datetime.now(UTC)

    def _retry_unknown(self, call: ToolCall, graph: TrackedGraphRun) -> None:
        """Let a model's call take the place of one of an unknown tool. If it fails too, that is its own refusal."""
        for row in self._calls.refused_calls():
            is_in_graph = is_within(row.position, graph.parent, graph.name)
            if is_in_graph and row.is_renamed_by(to_jsonable_python(call["args"], fallback=str)):
                row.superseded = True
                return

    def model_failed(self, agent_node: AgentNode, error: BaseException) -> None:
        """Record a failed model call. A middleware or the node may turn the error into a normal message."""
        self._unfinished.take_up(agent_node.agent, agent_node.position)
        # Before the first write, nothing is half done, and the graph's own handling of the error stands.
        if any(row.may_have_effect for row in self._calls.rows):
            self.stop(agent_node, f"the agent's model failed with {type(error).__name__}", may_be_retried=True)

    def node_returned(self, agent_node: AgentNode, output: object) -> None:
        """Record what a node has returned."""
        for update in _updates_in(output):
            self._match_answers(_tool_messages_in(update), agent_node.position)
            for answer in _tool_messages_in(update):
                self._record_tool_result(answer)
                self._record_replaced_result(agent_node, answer)
                self._check_not_denied(agent_node, answer)
            if update.get(STRUCTURED_RESPONSE) is not None:
                self._unfinished.lift(_NO_STRUCTURED_RESPONSE, agent_node.position)
            elif agent_node.is_prebuilt and _lacks_structured_response(update, agent_node.responses):
                self.stop(agent_node, _NO_STRUCTURED_RESPONSE)
            if reason := self._why_early(agent_node, update):
                self.stop(agent_node, reason)

    def answered_without_tool(self, output: object) -> Iterator[str]:
        """The names of the calls that a node's output answers, although no LangChain tool has run for them.

        Ask this before ``node_returned``, which counts those calls as made.
        """
        waiting = {
            call_id: name for (name, call_id), requested in self._open.copy().items() if requested.progress == "asked"
        }
        for update in _updates_in(output):
            if STRUCTURED_RESPONSE in update:
                # An agent acknowledges its structured response as if that were a tool's call.
                continue
            for answer in _tool_messages_in(update):
                if answer.tool_call_id in waiting and not is_for_unknown_tool(answer):
                    yield waiting[answer.tool_call_id]

    def tool_started(self, name: str, call_id: str | None, args: Mapping[str, object]) -> None:
        """Record that a tool runs with these arguments. A hand-written tool node does not say for which call."""
        asked = self._open.get((name, call_id))
        if asked is not None and asked.agent_node is None:
            # The call comes from a checkpoint. A middleware that only adds arguments has not edited it.
            asked.is_edited = any(args.get(field) != value for field, value in asked.call["args"].items())
        for requested in self._open.copy().values():
            if requested.call["name"] == name and requested.progress == "asked":
                requested.progress = "made"

    def tool_answered(self, name: str, call_id: str) -> None:
        """Record that a tool has returned the answer to a call."""
        if requested := self._open.get((name, call_id)):
            self._remember_as_tool(requested)
            if requested.is_edited:
                self._record_edit(requested)
        self._close((name, call_id))
        if self._tools.is_handoff(name):
            # The second of two handoffs gets an error that its model never reads. Any agent can make up for it.
            for key, earlier in self._open.copy().items():
                if earlier.call["name"] == name and earlier.progress == "failed":
                    self._close(key)

    def _record_edit(self, edited: _RequestedToolCall) -> None:
        """Let a call that a reviewer has edited replace its original, in case the model asks for that again."""
        for row in self._rows_of(edited):
            row.record_edit(fingerprint_of(self._arguments(edited.call, edited.graph)))

    def record_reviewers_tool(self, name: str, call_id: str) -> None:
        """Record if a reviewer's tool has answered a call. No message shows that if a handoff drops the answer."""
        if (name, call_id) in self._open:
            return
        for original in self._open.copy().values():
            if original.call["id"] == call_id and original.agent_node is None:
                for row in self._rows_of(original):
                    row.original_tool = original.call["name"]

    def _rows_of(self, requested: _RequestedToolCall) -> list[CallRow]:
        """The calls that were made under a call's id, in the current superstep of its graph."""
        graph = requested.graph
        calls = self._calls.calls_within(graph.parent, graph.name)
        return [
            each for each in calls if requested.call["id"] in each.call_ids and each.position[-1].step == graph.step
        ]

    def read(self, messages: Sequence[object], graph: TrackedGraphRun, step: int) -> None:
        """Count a call of a declared tool as refused if it has an answer, but has not reached the tool.

        A limit, a reviewer or the application may answer in its place.

        Args:
            messages: The messages of a state or a prompt. Only the model's last calls and their answers are read.
            graph: The graph that has those messages.
            step: The superstep that received them.
        """
        answers = list(takewhile(lambda message: isinstance(message, ToolMessage), reversed(messages)))
        asking = messages[-len(answers) - 1] if len(messages) > len(answers) else None
        if not isinstance(asking, AIMessage):
            return

        self._calls.mark_read(messages[: -len(answers) - 1], graph_of(graph.position_at(step)))
        by_id = {answer.tool_call_id: answer for answer in cast("list[ToolMessage]", answers)}
        for call in asking.tool_calls:
            key = (call["name"], call["id"])
            answer = by_id.get(call["id"] or "")
            if answer is None:
                self._close_original_of(call, asking, graph)
                self._open.setdefault(key, _RequestedToolCall(call, graph))
            elif self._has_effect(call, graph) or self._may_stand_for_effect(answer):
                # The answers that new input brings along are those of earlier sagas.
                is_of_this_saga = key in self._open or (self.continues and key not in self._closed)
                answered = self._as_answered(call, answer)
                if is_of_this_saga and (answered == call or self._has_effect(answered, graph)):
                    # The previous superstep has written the answer.
                    row = self._refuse_unless_made(_RequestedToolCall(answered, graph), step - 1, f"{answer.text:.200}")
                    if row and is_for_unknown_tool(answer):
                        row.record_unknown_tool(self._arguments(call, graph))
                self._close(key)
            else:
                self._record_tool_result(answer)

    def _as_answered(self, call: ToolCall, answer: ToolMessage) -> ToolCall:
        """The call with the tool that has answered it. A reviewer can change the tool without changing the message."""
        if answer.name and self._tools.is_known(answer.name):
            return {**call, "name": answer.name}
        return call

    def _close_original_of(self, call: ToolCall, asking: AIMessage, graph: TrackedGraphRun) -> None:
        """Take a call that no model has written for a reviewer's edit of one that its message no longer has."""
        if not self.continues or (call["name"], call["id"]) in self._open:
            return
        kept = {(each["name"], each["id"]) for each in asking.tool_calls}
        for key, original in self._open.copy().items():
            was_under_review = original.agent_node is None and original.progress == "asked"
            if was_under_review and original.graph is graph and key not in kept:
                self._close(key)
                return

    def check_structured_response(self, graph: TrackedGraphRun) -> None:
        """Fail the run if a graph's structured response was written together with a call that was then refused.

        The model has not read that refusal, so its response may confirm the call.
        """
        unread = [*takewhile(lambda message: isinstance(message, ToolMessage), reversed(graph.messages))]
        for row in self._calls.calls_within(graph.parent, graph.name):
            is_optional = self._tools.optional_of(row.tool, in_subgraph=bool(graph.parent)) is True
            if row.is_refused and row.is_answered_in(unread) and not is_optional:
                blamed = next(iter(self._calls.refused()), row) if row.is_held_back else row
                self._transaction.fail(self._transaction.own_refusal(blamed.refusal))

    def graph_ended(self, graph: TrackedGraphRun, *, failed: bool) -> None:
        """Unclaim the calls of a graph that has failed or stopped early, so that a retry gets their results."""
        if not (failed or self._unfinished.has_stop_within(graph.parent, graph.name)):
            return
        self._calls.graph_failed(graph.parent, graph.name, has_returned=not failed)
        if not failed:
            # Unlike a failed graph, this one has returned its messages, with which its parent may run it again.
            self._stopped_graphs.append(graph)
        # Another run of the graph counts as a retry if it follows an error, or if it has to repeat this run's effects.
        if failed or self._effects_of(graph):
            self._unfinished.allow_retry(graph.parent, graph.name)

    def run_ended(self, *, is_paused: bool) -> None:
        """Account for the calls that are still open. Until now, another node or an outer graph could make them.

        In a run that ``is_paused``, a call without an effect may be the very question to the user.
        """
        for requested in self._open.copy().values():
            graph = requested.graph
            if self._is_missing_effect(requested) and not self._was_corrected(requested):
                # Nothing has answered in the tool's place, so any task of its graph may have made the call.
                self._refuse_unless_made(requested, graph.step, "the run ended before this call was made", graph.parent)
            elif not is_paused and not self._has_effect(requested.call, requested.graph):
                self._stop_for_open_read(requested)

    def _was_corrected(self, requested: _RequestedToolCall) -> bool:
        """Whether a call is from a discarded response, and an alternative to it has succeeded since."""
        if requested.asked_again is None:
            return False
        args = self._arguments(requested.call, requested.graph)
        later = [effect for effect in self._effects_of(requested.graph) if effect.made >= requested.asked_again]
        return any(effect.is_alternative_to(requested.call["name"], args) for effect in later)

    def has_waiting_call(self, paused: Collection[TaskPosition]) -> bool:
        """Whether a paused task's effect was interrupted, or a model's last response asks for one that is to come."""
        unanswered = [row for row in self._calls.refused_calls() if not row.refusal]
        if any(row.position in paused for row in unanswered):
            return True
        for requested in self._open.copy().values():
            response = requested.graph.last_response
            is_latest = response is None or requested.call in response.tool_calls
            if is_latest and requested.progress == "asked" and self._is_missing_effect(requested):
                return True
        return False

    def has_calls_in_superstep(self, graph: TrackedGraphRun) -> bool:
        """Whether a graph's current superstep has called a declared tool, or has yet to start a model's call."""
        rows = self._calls.calls_within(graph.parent, graph.name)
        if any(row.position[len(graph.parent)].step == graph.step for row in rows):
            return True
        requested = self._open.copy().values()
        return any(each.progress == "asked" and is_below(each.graph.parent, graph.parent) for each in requested)

    def _is_missing_effect(self, requested: _RequestedToolCall) -> bool:
        # Code that makes the call with the model's arguments need not add an answer to the messages.
        call = requested.call
        # The row of a reviewer's tool stands for the call, whether it has a result or a refusal.
        edited = [each for each in self._calls.rows if each.original_tool == call["name"]]
        if any(call["id"] in each.call_ids and (each.counts or each.done) for each in edited):
            return False
        has_succeeded = self._calls.has_succeeded(call["name"], self._arguments(call, requested.graph))
        return self._has_effect(call, requested.graph) and not has_succeeded

    def _stop_for_open_read(self, requested: _RequestedToolCall) -> None:
        """Count an agent as stopped if it did not receive the result of its last call, whose tool has no effect."""
        name = requested.call["name"]
        if requested.agent_node is None:
            # The call was only in a state's messages, so no agent of this run is known to wait for it.
            return
        if requested.progress == "failed":
            self.stop(requested.agent_node, f"the agent's call of {name} failed, and its model was not asked again")
        elif requested.progress == "asked" and self._is_tool(requested.agent_node.agent, name):
            self.stop(requested.agent_node, f"the run ended before the agent's call of {name} was made")

    def _may_stand_for_effect(self, answer: ToolMessage) -> bool:
        """Whether a call's tool does not exist: a model has misspelled it, or a release has removed it."""
        return is_for_unknown_tool(answer) and not self._counts_as_read(answer.name or "")

    def _record_tool_result(self, answer: ToolMessage) -> None:
        """Record the answer to a call whose tool has no effect."""
        for requested in self._open.copy().values():
            if requested.call["id"] == answer.tool_call_id and answer.name in {None, requested.call["name"]}:
                requested.progress = "failed" if answer.status == "error" else "made"
                self._remember_as_tool(requested)

    def _record_replaced_result(self, agent_node: AgentNode, answer: ToolMessage) -> None:
        """Unclaim a successful call that its node answers with an error, as when a middleware fails after the tool."""
        if answer.status != "error":
            return
        for row in self._calls.calls_in_superstep(agent_node.position, answer.tool_call_id):
            if row.has_result and not row.superseded and row.position == agent_node.position:
                self._calls.result_unread(row)

    def _check_not_denied(self, agent_node: AgentNode, answer: ToolMessage) -> None:
        """Fail the run if a node that passes on no ids has made a call which the thread had answered before."""
        if not self._calls.is_blocked(answer.tool_call_id):
            return
        denied = [each for each in self._calls.rows if answer.tool_call_id in each.call_ids][-1]
        for made in self._calls.equal_to(denied):
            if made.done and not made.call_ids and is_below(made.position, agent_node.position):
                self._transaction.fail(self._transaction.own_refusal(denied.refusal))

    def _remember_as_tool(self, requested: _RequestedToolCall) -> None:
        """Record that a call was answered, so that its agent's later calls of that name expect an answer too."""
        if requested.agent_node is not None:
            self._answered_names.add((requested.agent_node.agent, requested.call["name"]))

    def _why_early(self, agent_node: AgentNode, update: Mapping[str, object]) -> str:
        """Return why a node's update ends its agent early, or an empty string if it does not."""
        models_last = agent_node.graph.last_response
        is_done = models_last is not None and not models_last.tool_calls
        if update.get("jump_to") == "end" and not is_done:
            return "a middleware ended the agent before it was done"
        said = _last_response_in(update)
        if said is None or said.tool_calls:
            return ""
        if models_last is not None and models_last.tool_calls and said.id == models_last.id:
            # As ``create_react_agent`` does at its recursion limit.
            return "the agent dropped its model's last calls"
        if not agent_node.responses and self._unfinished.is_midway(agent_node.agent):
            return "the agent answered without its model, which has not seen the results of its calls"
        if said in agent_node.responses[:-1]:
            # A later model call of the node, such as a guardrail's, did not replace this response.
            return why_incomplete(said)
        return ""

    def stop(self, agent_node: AgentNode, reason: str, *, may_be_retried: bool = False) -> None:
        """Record that an agent has ended early, unless ``may_end_early`` says that no work is left undone then."""
        path = agent_node.agent.path
        if any(path_matches(path, declared) for declared in self._may_end_early):
            # Its open reads would count as another early end. A call with an effect still has to be made.
            for key, requested in self._open.copy().items():
                if requested.graph is agent_node.graph and not self._has_effect(requested.call, requested.graph):
                    self._close(key)
            return
        stop = EarlyStop(
            agent=agent_node.agent, position=agent_node.position, reason=reason, may_be_retried=may_be_retried
        )
        self._unfinished.stop(stop)

    def _refuse_unless_made(
        self, asked: _RequestedToolCall, step: int, why: str, within: TaskPosition | None = None
    ) -> CallRow | None:
        """Record a refusal for a call that no task has made. ``within`` is as in ``_was_made``."""
        call, graph = asked.call, asked.graph
        requested = self._open.get((call["name"], call["id"]))
        is_from_checkpoint = requested is None or requested.agent_node is None
        if is_from_checkpoint and (self._transaction.run_state.graphs.replays or call["id"] in self.settled_calls):
            # The earlier saga has judged this call. It may not have stored the row of a refusal that came last.
            return None
        if self._was_made(asked, within=within):
            return None
        tool = name_index.current_name(call["name"])
        args = self._arguments(call, graph)
        row = self._calls.add_blocked(graph.position_at(step), tool, args, call["id"] or "")
        row.description = describe_call(tool, args)
        row.declare(self._tools.optional_of(tool, in_subgraph=bool(graph.parent)), excused=graph.may_continue)
        row.refuse(masked(f"{call['name']}: {why}"))
        return row

    def _close(self, key: _CallKey) -> None:
        self._open.pop(key, None)
        self._closed.add(key)

    def _arguments(self, call: ToolCall, graph: TrackedGraphRun) -> JsonObject:
        """Return a call's arguments in the form by which the table compares calls."""
        args: JsonObject = to_jsonable_python(call["args"], fallback=str)
        declared = self._tools.declarations(call["name"], in_subgraph=bool(graph.parent))
        # Of several tools with that name, nothing says whose defaults apply.
        return without_defaults(declared[0], args) if len(declared) == 1 else args

    def _has_effect(self, call: ToolCall, graph: TrackedGraphRun) -> bool:
        return self._tools.has_effect(call["name"], in_subgraph=bool(graph.parent))

    def _is_tool(self, agent: AgentId, name: str) -> bool:
        """Whether an agent's call expects an answer. A structured response, or a signal to stop, is a call too."""
        return self._tools.is_known(name) or (agent, name) in self._answered_names


def _updates_in(output: object) -> Iterator[Mapping[str, object]]:
    """The state updates in what a node has returned: a dict, a ``Command``, or a list of these."""
    match output:
        case Command(update=update):
            yield from _updates_in(update)
        case Mapping():
            yield output
        case list() | tuple():
            for part in output:
                yield from _updates_in(part)
        case _:
            pass


def _tool_messages_in(update: Mapping[str, object]) -> Iterator[ToolMessage]:
    """The answers to calls in an update, under whichever key its graph keeps them."""
    for value in update.values():
        items = value if isinstance(value, list) else [value]
        yield from (item for item in items if isinstance(item, ToolMessage))


def _lacks_structured_response(update: Mapping[str, object], responses: Sequence[AIMessage]) -> bool:
    """Whether an agent that owes a structured response has got a last answer without one, or an invalid one."""
    if not responses or update.get(STRUCTURED_RESPONSE, True) is not None:
        return False
    call_ids = {call["id"] for call in responses[-1].tool_calls}
    # The agent answers the call of an invalid response at once. It may then end without asking its model again.
    return not call_ids or not answered_ids(_tool_messages_in(update)).isdisjoint(call_ids)


def _last_response_in(update: Mapping[str, Any]) -> AIMessage | None:
    """Return the last message of an update, if that is a model's. An update may have one message, or a list."""
    messages = update.get("messages")
    last = messages[-1] if isinstance(messages, list) and messages else messages
    return last if isinstance(last, AIMessage) else None
