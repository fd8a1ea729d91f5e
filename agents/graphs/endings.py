# LangGraph's graphs and states are partly untyped.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false
"""Sees whether each agent of a run has finished, and whether each call that a model asked for was made.

An agent is any node that calls a chat model, whatever its name is. It has finished if its model's last answer ended
normally, and the graph has acted on that answer. These agents have not, although their graphs return without an error::

    model: book(flight)    tools: booked    model: "Next I will book the ho"         (the answer is cut off)
    model: book(flight)    tools: booked    middleware: {"jump_to": "end"}           (a limit or a guardrail)
    model: book(flight)    tools: booked    node: "Sorry, no budget is left."        (the model is not asked again)
    model: book(flight)    tools: booked    model: book(hotel)    router: END        (the last call is never made)

A tool with ``return_direct``, a structured response and a handoff are normal ends: the model has chosen them.

An early end is recorded as a *stop*, and a call with an effect that never reaches its tool as a *refusal*. Either one
keeps the saga from committing by default. A *read* is a call of any tool without a declared effect.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from itertools import takewhile
from typing import Any, Literal, cast

from langchain_core.messages import AIMessage, ToolCall, ToolMessage
from langgraph.types import Command
from pydantic_core import to_jsonable_python

from countermand.agents.calls.arguments import without_defaults
from countermand.agents.calls.entries import fingerprint_of
from countermand.agents.calls.langgraph_internals import is_for_unknown_tool
from countermand.agents.calls.notices import describe_call
from countermand.agents.calls.positions import Level, Position
from countermand.agents.calls.refusals import digests_of_ids
from countermand.agents.calls.transaction import Transaction
from countermand.agents.calls.unfinished import Agent, Stop
from countermand.agents.models.answers import why_incomplete
from countermand.saga.model.masking import masked
from countermand.saga.model.types import JsonObject
from countermand.tools import name_index


@dataclass
class GraphRun:
    """One run of the outermost graph or of a subgraph.

    Attributes:
        parent: The position of the task that runs it.
        name: The graph's name in positions, which stays the same when the graph is run again.
        path: The names of the nodes and tools that lead to it.
        resumable: Whether its tasks can be interrupted.
        interrupted: Whether a task has asked a question, or a breakpoint was reached.
        stopped: Whether the graph has ended at that interrupt.
        last_answer: The last answer that a model has given in the graph.
        messages: The messages of its state, as its last task has got them.
        step: Its current superstep.
        may_continue: Whether its refusals roll nothing back, because of a ``rollback`` option.
    """

    parent: Position
    name: str
    path: tuple[str, ...] = ()
    resumable: bool = False
    interrupted: bool = False
    stopped: bool = False
    last_answer: AIMessage | None = None
    messages: Sequence[object] = ()
    step: int = 0
    may_continue: bool = False


@dataclass(frozen=True)
class Speaker:
    """An agent in one of its tasks. ``answers`` are those that its model has given in that task."""

    agent: Agent
    position: Position
    graph: GraphRun
    answers: list[AIMessage] = field(default_factory=list[AIMessage])


@dataclass
class _OpenCall:
    """A call that a model has asked for.

    Attributes:
        speaker: None if only a graph's state has shown the call.
        progress: How far the call has got, if its tool has no effect. The memo knows that of any other call.
        is_edited: Whether its tool has got other arguments, after the run was paused for a review.
    """

    call: ToolCall
    graph: GraphRun
    speaker: Speaker | None = None
    progress: Literal["asked", "made", "failed"] = "asked"
    is_edited: bool = False


_CallKey = tuple[str, str | None]
"""A call's tool and id. Two agents may use the same id."""


class Endings:
    """Tells the memo of the agents that stop early, and of the calls that never reach their tools.

    Attributes:
        continues: Whether the run continues from a checkpoint, and not from new input.
    """

    def __init__(self, transaction: Transaction, may_end_early: Collection[str]) -> None:
        self.continues = False
        self._transaction = transaction
        self._memo = transaction.memo
        self._tools = transaction.graph_tools
        self._may_end_early = may_end_early
        self._open: dict[_CallKey, _OpenCall] = {}
        self._closed: set[_CallKey] = set()
        # The names that are tools for an agent, because its earlier calls of them were answered.
        self._answered_names: set[tuple[Agent, str]] = set()
        self._stopped_graphs: list[GraphRun] = []

    def model_asked(self, speaker: Speaker, prompt: Sequence[object]) -> None:
        """Note a prompt, which may have messages that no state has.

        Say a subagent has stopped early after it booked a flight, so that the booking is released. If its parent runs
        it again with the booking's result in the prompt, the subagent knows of the flight, and need not repeat it.
        """
        graph = speaker.graph
        self.read(prompt, graph, graph.step)
        if graph.last_answer is not None:
            # Only the first prompt of a graph shows with what it was started.
            return
        # A stopped graph is no longer failed if the same node runs this one, with the results of all its effects.
        results = {message.tool_call_id for message in prompt if isinstance(message, ToolMessage)}
        for stopped in self._stopped_graphs:
            is_same_work = graph.path[: len(stopped.path)] == stopped.path
            effects = self._memo.effects_within(stopped.parent, stopped.name)
            if is_same_work and all(results.intersection(entry.call_ids) for entry in effects):
                self._memo.set_failed(stopped.parent, stopped.name, failed=False)

    def model_answered(self, speaker: Speaker, answer: AIMessage) -> None:
        """Note an answer, which takes the place of its agent's earlier ones."""
        speaker.answers.append(answer)
        speaker.graph.last_answer = answer
        unfinished = self._memo.unfinished
        unfinished.take_up(speaker.agent, speaker.position)
        # The model has seen how its earlier reads have ended. A call with an effect stays open until it is made.
        for key, earlier in self._open.copy().items():
            is_same_agent = earlier.speaker is not None and earlier.speaker.agent == speaker.agent
            if is_same_agent and not self._has_effect(earlier.call, earlier.graph):
                self._close(key)

        # An agent is *midway* while its model has yet to read the results of its calls.
        calls_tools = any(self._is_tool(speaker.agent, call["name"]) for call in answer.tool_calls)
        unfinished.set_midway(speaker.agent, midway=calls_tools)
        needed_tools: list[str] = []
        for call in answer.tool_calls:
            name = call["name"]
            self._open[name, call["id"]] = _OpenCall(call, speaker.graph, speaker)
            if not self._tools.is_known(name):
                # ``_may_be_removed`` needs to know that this release had no such tool either.
                unfinished.add_unknown_name(name)
            if self._has_effect(call, speaker.graph) and self._transaction.is_shared(name):
                needed_tools.append(name)
        # A release that lacks one of these tools must not resume the run. That can't be required of a tool which is
        # not shared, since a node declares it only while it runs.
        unfinished.set_asked(speaker.agent, needed_tools)

        if reason := why_incomplete(answer):
            # The calls of a cut-off answer are refused, and the model is then asked again.
            has_calls = bool(answer.tool_calls or answer.invalid_tool_calls)
            self.stop(speaker, reason, may_be_retried=has_calls)

    def model_failed(self, speaker: Speaker, error: BaseException) -> None:
        """Note a failed model call. A middleware or the node may make an answer of the error."""
        self._memo.unfinished.take_up(speaker.agent, speaker.position)
        self.stop(speaker, f"the agent's model failed with {type(error).__name__}", may_be_retried=True)

    def node_returned(self, speaker: Speaker, output: object) -> None:
        """Note what a node has returned."""
        for update in _updates_in(output):
            for answer in _tool_messages_in(update):
                self._note_answer(answer)
                self._note_replaced_result(speaker, answer)
            if reason := self._why_early(speaker, update):
                self.stop(speaker, reason)

    def answered_without_tool(self, output: object) -> Iterator[str]:
        """The names of the calls that a node's output answers, although no LangChain tool has run for them.

        Ask this before ``node_returned``, which counts those calls as made.
        """
        waiting = {call_id: name for (name, call_id), left in self._open.copy().items() if left.progress == "asked"}
        for update in _updates_in(output):
            if "structured_response" in update:
                # An agent acknowledges its structured response as if that were a tool's call.
                continue
            for answer in _tool_messages_in(update):
                if answer.tool_call_id in waiting and not is_for_unknown_tool(answer):
                    yield waiting[answer.tool_call_id]

    def tool_started(self, name: str, call_id: str | None, args: Mapping[str, object]) -> None:
        """Note that a tool runs with these arguments. A hand-written tool node does not say for which call."""
        asked = self._open.get((name, call_id))
        if asked is not None and asked.speaker is None:
            # The call comes from a checkpoint. A middleware that only adds arguments has not edited it.
            asked.is_edited = any(args.get(field) != value for field, value in asked.call["args"].items())
        for left in self._open.copy().values():
            if left.call["name"] == name and left.progress == "asked":
                left.progress = "made"

    def tool_answered(self, name: str, call_id: str) -> None:
        """Note that a tool has returned the answer to a call."""
        if left := self._open.get((name, call_id)):
            self._remember_as_tool(left)
            if left.is_edited:
                self._note_edit(left)
        self._close((name, call_id))
        if self._tools.is_handoff(name):
            # The second of two handoffs gets an error that its model never reads. Any agent can make up for it.
            for key, earlier in self._open.copy().items():
                if earlier.call["name"] == name and earlier.progress == "failed":
                    self._close(key)

    def _note_edit(self, edited: _OpenCall) -> None:
        """Let a call that a reviewer has edited replace its original, in case the model asks for that again."""
        for entry in self._memo.calls_within(edited.graph.parent, edited.graph.name):
            if edited.call["id"] in entry.call_ids and entry.position[-1].step == edited.graph.step:
                entry.edited_from = fingerprint_of(self._arguments(edited.call, edited.graph))

    def read(self, messages: Sequence[object], graph: GraphRun, step: int) -> None:
        """Count a call of a declared tool as refused if it has an answer, but has not reached the tool.

        A limit, a reviewer or the application may answer in its place.

        Args:
            messages: The messages of a state or a prompt. Only the model's last calls and their answers are read.
            graph: The graph that has those messages.
            step: The superstep that has got them.
        """
        answers = list(takewhile(lambda message: isinstance(message, ToolMessage), reversed(messages)))
        asking = messages[-len(answers) - 1] if len(messages) > len(answers) else None
        if not isinstance(asking, AIMessage):
            return

        by_id = {answer.tool_call_id: answer for answer in cast("list[ToolMessage]", answers)}
        for call in asking.tool_calls:
            key = (call["name"], call["id"])
            answer = by_id.get(call["id"] or "")
            if answer is None:
                self._open.setdefault(key, _OpenCall(call, graph))
            elif self._has_effect(call, graph) or self._may_be_removed(call, answer):
                # The answers that new input brings along are those of earlier sagas.
                is_of_this_saga = key in self._open or (self.continues and key not in self._closed)
                if is_of_this_saga:
                    # The memo ignores this if the call has reached its tool. The superstep before this one answered.
                    self._refuse(call, graph, step - 1, f"{answer.text:.200}")
                self._close(key)
            else:
                self._note_answer(answer)

    def graph_ended(self, graph: GraphRun, *, failed: bool) -> None:
        """Release the calls of a graph that has failed or stopped early, so that a retry gets their results."""
        unfinished = self._memo.unfinished
        if not (failed or unfinished.has_stop_within(graph.parent, graph.name)):
            return
        self._memo.set_failed(graph.parent, graph.name, failed=True)
        if not failed:
            # Unlike a failed graph, this one has returned its messages, with which its parent may run it again.
            self._stopped_graphs.append(graph)
            self._memo.graph_stopped(graph.parent, graph.name)
        # Another run of the graph counts as a retry if it follows an error, or if it has to repeat this run's effects.
        if failed or self._memo.effects_within(graph.parent, graph.name):
            unfinished.allow_retry(graph.parent, graph.name)

    def run_ended(self) -> None:
        """Account for the calls that are still open. Until now, another node or an outer graph could make them."""
        for left in self._open.copy().values():
            if not self._has_effect(left.call, left.graph):
                self._stop_for_open_read(left)
            # Code that makes the call with the model's arguments need not add an answer to the messages.
            elif not self._memo.has_succeeded(left.call["name"], self._arguments(left.call, left.graph)):
                self._refuse(left.call, left.graph, left.graph.step, "the run ended before this call was made")

    def _stop_for_open_read(self, left: _OpenCall) -> None:
        """Count an agent as stopped if it has not got the result of its last call, whose tool has no effect."""
        name = left.call["name"]
        if left.speaker is None:
            # The call was only in a state's messages, so no agent of this run is known to wait for it.
            return
        if left.progress == "failed":
            self.stop(left.speaker, f"the agent's call of {name} failed, and its model was not asked again")
        elif left.progress == "asked" and self._is_tool(left.speaker.agent, name):
            self.stop(left.speaker, f"the run ended before the agent's call of {name} was made")

    def _may_be_removed(self, call: ToolCall, answer: ToolMessage) -> bool:
        """Whether a call may be one of a tool that a release has removed, rather than of a name that a model made up.

        Say a model asks for ``pay``, and its process dies before the saga hears of that. The next release has no
        ``pay``, and continues the run. Nothing tells whether that tool had an effect, so its call counts as refused.
        """
        return self.continues and is_for_unknown_tool(answer) and not self._memo.unfinished.was_unknown(call["name"])

    def _note_answer(self, answer: ToolMessage) -> None:
        """Note the answer to a call whose tool has no effect."""
        for left in self._open.copy().values():
            if left.call["id"] == answer.tool_call_id and answer.name in {None, left.call["name"]}:
                left.progress = "failed" if answer.status == "error" else "made"
                self._remember_as_tool(left)

    def _note_replaced_result(self, speaker: Speaker, answer: ToolMessage) -> None:
        """Release a successful call that its node answers with an error, as when a middleware fails after the tool."""
        if answer.status != "error":
            return
        for entry in self._memo.calls_in_superstep(speaker.position, answer.tool_call_id):
            if entry.has_result and not entry.superseded and entry.position == speaker.position:
                self._memo.result_dropped(entry)

    def _remember_as_tool(self, left: _OpenCall) -> None:
        """Note that a call was answered, so that its agent's later calls of that name expect an answer too."""
        if left.speaker is not None:
            self._answered_names.add((left.speaker.agent, left.call["name"]))

    def _why_early(self, speaker: Speaker, update: Mapping[str, object]) -> str:
        """Return why a node's update ends its agent early, or an empty string if it does not."""
        models_last = speaker.graph.last_answer
        is_done = models_last is not None and not models_last.tool_calls
        if update.get("jump_to") == "end" and not is_done:
            return "a middleware ended the agent before it was done"
        said = _last_answer_in(update)
        if said is None or said.tool_calls:
            return ""
        if models_last is not None and models_last.tool_calls and said.id == models_last.id:
            # As ``create_react_agent`` does at its recursion limit.
            return "the agent dropped its model's last calls"
        if not speaker.answers and self._memo.unfinished.is_midway(speaker.agent):
            return "the agent answered without its model, which has not seen the results of its calls"
        if said in speaker.answers[:-1]:
            # A later model call of the node, such as a guardrail's, has not replaced this answer.
            return why_incomplete(said)
        return ""

    def stop(self, speaker: Speaker, reason: str, *, may_be_retried: bool = False) -> None:
        """Record that an agent has ended early, unless ``may_end_early`` says that no work is left undone then."""
        path = speaker.agent.path
        # A middleware's name may have brackets, which a pattern would take for a set of characters.
        if any(path == declared or fnmatchcase(path, declared) for declared in self._may_end_early):
            # Its open reads would count as another early end. A call with an effect still has to be made.
            for key, left in self._open.copy().items():
                if left.graph is speaker.graph and not self._has_effect(left.call, left.graph):
                    self._close(key)
            return
        stop = Stop(agent=speaker.agent, position=speaker.position, reason=reason, may_be_retried=may_be_retried)
        self._memo.unfinished.stop(stop)

    def _refuse(self, call: ToolCall, graph: GraphRun, step: int, why: str) -> None:
        """Record a refusal for a call that no task has made, and that so has no position of its own."""
        left = self._open.get((call["name"], call["id"]))
        is_from_checkpoint = left is None or left.speaker is None
        if is_from_checkpoint and self._memo.replays:
            # The earlier saga has judged this call. A replay loads only that saga's successful calls, so one that an
            # alternative has replaced would look blocked.
            return
        tool = name_index.current_name(call["name"])
        args = self._arguments(call, graph)
        position = (*graph.parent, Level(graph.name, step, "blocked"))
        entry = self._memo.add_blocked(position, tool, args, call["id"] or "")
        if entry is None:
            return
        entry.shown = describe_call(tool, args)
        entry.ids = digests_of_ids(self._tools.declarations(tool, in_subgraph=bool(graph.parent)), args)
        entry.excused = graph.may_continue
        entry.refuse(masked(f"{call['name']}: {why}"))

    def _close(self, key: _CallKey) -> None:
        self._open.pop(key, None)
        self._closed.add(key)

    def _arguments(self, call: ToolCall, graph: GraphRun) -> JsonObject:
        """Return a call's arguments in the form by which the memo compares calls."""
        args: JsonObject = to_jsonable_python(call["args"], fallback=str)
        declared = self._tools.declarations(call["name"], in_subgraph=bool(graph.parent))
        # Of several tools with that name, nothing says whose defaults apply.
        return without_defaults(declared[0], args) if len(declared) == 1 else args

    def _has_effect(self, call: ToolCall, graph: GraphRun) -> bool:
        return self._tools.has_effect(call["name"], in_subgraph=bool(graph.parent))

    def _is_tool(self, agent: Agent, name: str) -> bool:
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


def _last_answer_in(update: Mapping[str, Any]) -> AIMessage | None:
    """Return the last message of an update, if that is a model's. An update may have one message, or a list."""
    messages = update.get("messages")
    last = messages[-1] if isinstance(messages, list) and messages else messages
    return last if isinstance(last, AIMessage) else None
