"""``TaskWatcher``: the callback handler by which a run sees each task of its graph and of all graphs within it."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from itertools import takewhile
from typing import Any, NamedTuple, NoReturn, cast
from uuid import UUID

from langchain_core.messages import AIMessage, BaseMessage, HumanMessage, ToolCall, ToolMessage
from langgraph.callbacks import GraphCallbackHandler, GraphInterruptEvent
from langgraph.errors import GraphBubbleUp, GraphInterrupt
from typing_extensions import override

from countermand.agents.calls.children import Children, Start, last_start
from countermand.agents.calls.langgraph_internals import (
    Counters,
    current_messages,
    has_memory,
    is_breakpoint,
    is_called,
    is_pause,
    namespace_of,
    path_of,
    subgraph_number,
)
from countermand.agents.calls.positions import CALLED, DETACHED, HANDLER, Child, Level, Position
from countermand.agents.calls.scope import TASK, CallScope
from countermand.agents.calls.siblings import Place, Sibling, Siblings, Status
from countermand.agents.calls.task import Task, agent_in
from countermand.agents.calls.transaction import TransactionOptions
from countermand.agents.calls.unfinished import Agent
from countermand.agents.graphs.builtin_tools import KeepOpenMiddleware
from countermand.agents.graphs.endings import Endings, GraphRun, Speaker
from countermand.saga.model.errors import CountermandError
from countermand.tools.langchain.saga_tool import DECLARED, current_scope, error_in, message_in

MAY_CONTINUE = "__countermand_may_continue"
"""The entry of the metadata by which a nested graph whose refusals roll nothing back marks its tasks."""


@dataclass
class _Execution:
    """One attempt at a task.

    Attributes:
        id: LangGraph's id of the task, under which its writes are stored.
        path: The names of the nodes and tools that lead to it, and of its own node.
        speaker: It, as an agent. It is one if it calls a model.
        run_id: Its LangChain run.
        children: The ``@task``s and subgraphs of all its task's attempts.
        detached: How many graphs with a thread of their own it has run.
    """

    id: str
    task: Task
    graph: GraphRun
    path: tuple[str, ...]
    speaker: Speaker
    run_id: UUID
    children: Children
    detached: int = 0


class Subgraph(NamedTuple):
    """A subgraph that a task has run. It need not have had a task of its own.

    Attributes:
        parent: That task's position.
        number: Its number among that task's subgraphs.
        path: The names of the nodes and tools that lead to it.
        namespace: That of its checkpoints.
    """

    parent: Position
    number: int
    path: str
    namespace: str


class TaskWatcher(GraphCallbackHandler):
    """Gives each task its position, and tells the memo which code has failed or runs again.

    Attributes:
        countermand_scope: The scope of the run's calls.
        root: The run of the outermost graph.
        output: What that graph has returned.
        endings: Sees whether its agents finish.
        at_breakpoints: The subgraphs of the tasks that a breakpoint within them has paused.
        renumbered: After which superstep an update or a fork has added steps, and how many at most.
    """

    run_inline = True
    raise_error = True

    def __init__(self, outer: CallScope, options: TransactionOptions, root: GraphRun) -> None:
        self._tasks: dict[str, Task] = {}
        self.countermand_scope, self.root = outer.nested(options, self._tasks), root
        self.output: object = None
        self.endings = Endings(outer.transaction, options.may_end_early)
        self.renumbered: tuple[int, int] | None = None
        self.at_breakpoints: list[Subgraph] = []
        self._transaction, self._memo = outer.transaction, outer.transaction.memo
        self._graphs: dict[UUID | None, GraphRun] = {}
        self._executions: dict[str, _Execution] = {}
        self._within: dict[UUID | None, _Execution | None] = {}
        self._parents: dict[UUID | None, UUID | None] = {}
        self._tool_names: dict[UUID | None, str] = {}
        self._speakers: dict[UUID, Speaker] = {}
        self._siblings: dict[object, Siblings] = {}

    @property
    def has_begun(self) -> bool:
        """Whether a task has started."""
        return bool(self._executions)

    @override
    def on_chain_start(
        self,
        serialized: dict[str, Any] | None,
        inputs: object,
        *,
        run_id: UUID,
        parent_run_id: UUID | None = None,
        metadata: dict[str, Any] | None = None,
        **kwargs: Any,
    ) -> None:
        if not self._graphs:
            self._graphs[run_id], self._within[run_id] = self.root, None
            return
        metadata, outer = metadata or {}, self._within.get(parent_run_id)
        last_start.set(Start(kwargs.get("name") or "", inputs))
        task_id: str = metadata.get(TASK, "")
        # The runnables within a task have its metadata, too.
        if task_id and parent_run_id in self._within and (outer is None or outer.id != task_id):
            execution = self._start_task(task_id, inputs, metadata, run_id, parent_run_id)
        else:
            execution = outer or self._executions.get(task_id)
            self._find_counters()
        self._within[run_id], self._parents[run_id] = execution, parent_run_id

    @override
    def on_chain_end(self, outputs: object, *, run_id: UUID, **kwargs: Any) -> None:
        execution = self._within.get(run_id)
        if graph := self._graphs.get(run_id):
            self.output = outputs if graph is self.root else self.output
            self._read_messages(graph, outputs, graph.step + 1)
            self._end_graph(graph, execution, None)
        elif execution and execution.run_id == run_id:
            self._pause_for_question(execution)
            self.endings.node_returned(execution.speaker, outputs)
            # After a timeout, an attempt may return when the next one has begun.
            if self._executions[execution.id] is execution:
                execution.children.parent_returned()

    @override
    def on_chain_error(self, error: BaseException, *, run_id: UUID, **kwargs: Any) -> None:
        if graph := self._graphs.get(run_id):
            self._end_graph(graph, self._within.get(run_id), error)
        elif (execution := self._within.get(run_id)) and isinstance(error, GraphInterrupt):
            # Before ``on_interrupt``, which a reader who leaves the stream at the interrupt's chunk never reaches.
            execution.graph.interrupted = True
            if execution.run_id == run_id:
                self._note_pause(execution, error)
        else:
            if execution and execution.run_id == run_id and isinstance(error, Exception):
                self._pause_for_question(execution)
            if is_failure(error):
                self._note_failure(run_id)

    @override
    def on_interrupt(self, event: GraphInterruptEvent) -> None:
        if graph := self._graphs.get(event.run_id):
            graph.interrupted = graph.stopped = True

    @override
    def on_tool_start(
        self,
        serialized: dict[str, Any],
        input_str: str,
        *,
        run_id: UUID,
        parent_run_id: UUID | None = None,
        metadata: dict[str, Any] | None = None,
        **kwargs: Any,
    ) -> None:
        self.on_retriever_start(serialized, input_str, run_id=run_id, parent_run_id=parent_run_id)
        self._tool_names[run_id] = serialized["name"]
        self.endings.tool_started(serialized["name"])
        if (execution := self._within[run_id]) and not execution.task.messages:
            # A resumed run may begin with this task, and the policy must still know what the thread has read.
            execution.task.messages = current_messages()
        if execution and parent_run_id not in self._tool_names:
            self._place_call(execution, serialized["name"], kwargs.get("tool_call_id"), run_id)
        if DECLARED not in (metadata or {}):
            scope = current_scope()
            (scope if isinstance(scope, CallScope) else self.countermand_scope).note_undeclared(serialized["name"])

    @override
    def on_retriever_start(
        self, serialized: dict[str, Any], query: str, *, run_id: UUID, parent_run_id: UUID | None = None, **kwargs: Any
    ) -> None:
        self._within[run_id], self._parents[run_id] = self._within.get(parent_run_id), parent_run_id
        self._find_counters()

    @override
    def on_tool_end(self, output: object, *, run_id: UUID, **kwargs: Any) -> None:
        self._end_call(run_id, Status.SUCCEEDED if error_in(output) is None else Status.FAILED)
        if error_in(output) is not None:
            self._note_failure(run_id)
        elif message := message_in(output):
            self.endings.tool_answered(self._tool_names.get(run_id, ""), message.tool_call_id)

    @override
    def on_tool_error(self, error: BaseException, *, run_id: UUID, **kwargs: Any) -> None:
        self._end_call(run_id, Status.PAUSED if is_pause(error) else Status.FAILED, error)
        if is_failure(error):
            self._note_failure(run_id)

    @override
    def on_chat_model_start(
        self,
        serialized: dict[str, Any],
        messages: list[list[BaseMessage]],
        *,
        run_id: UUID,
        parent_run_id: UUID | None = None,
        metadata: dict[str, Any] | None = None,
        invocation_params: dict[str, Any] | None = None,
        **kwargs: Any,
    ) -> None:
        execution = self._within.get(parent_run_id)
        self._find_counters()
        # LangChain marks the calls that its middleware makes for itself, as for a summary.
        if execution is None or "lc_source" in (metadata or {}):
            return
        speaker = execution.speaker
        if (path := self._path_to(parent_run_id)) != execution.path:
            if not (invocation_params or {}).get("tools"):
                # A tool uses the model for its own result, as a translation does. No work depends on that answer.
                return
            speaker = Speaker(Agent("/".join(path)), speaker.position, speaker.graph)
        self._speakers[run_id] = speaker
        self.endings.model_asked(speaker, messages[0])

    @override
    def on_llm_error(self, error: BaseException, *, run_id: UUID, **kwargs: Any) -> None:
        if (speaker := self._speakers.pop(run_id, None)) and is_failure(error):
            self.endings.model_failed(speaker, error)

    def model_answered(self, run_id: UUID, answer: AIMessage) -> None:
        """Note the answer of the model call with this id."""
        if speaker := self._speakers.pop(run_id, None):
            self.endings.model_answered(speaker, answer)
        if (self._memo.entries or self._memo.unfinished.stops) and not self._transaction.remote.started:
            # A pause would start the saga, to keep these. Only within a task can its principal be read.
            self._transaction.apply_options()
        in_subgraph = speaker is None or speaker.graph is not self.root
        # Arguments that are not JSON never reach their tool, and an agent takes that message for its last.
        for name in (call["name"] or "" for call in answer.invalid_tool_calls):
            if self._transaction.graph_tools.has_effect(name, in_subgraph=in_subgraph):
                (current_scope() or self.countermand_scope).note_invalid(name, None, "its arguments are invalid")

    def _place_call(self, execution: _Execution, name: str, call_id: str | None, run_id: UUID) -> None:
        """Give a call its place among the other calls of its message, if there are any."""
        # An agent's task gets only its own call, and the last node with a state got that before the model answered.
        messages = current_messages() or execution.task.messages
        asked, answers = _last_calls(messages, execution.graph.last_answer)
        if len(asked) <= 1:
            return
        position = execution.task.position
        # An agent has a task for each call, and another graph one for all. A retry of that one begins again.
        superstep = (position[:-1], position[-1].graph, position[-1].step)
        key = (superstep if execution.task.only_call else execution.run_id, *(call["id"] for call in asked))
        if key not in self._siblings:
            calls = [self._sibling(call, answers.get(call["id"]), execution) for call in asked]
            # The tools of a message start in several threads.
            self._siblings.setdefault(key, Siblings(calls))
        siblings = self._siblings[key]
        if call := siblings.begin(name, call_id, execution.id):
            execution.task.places[run_id] = Place(siblings, call)

    def _sibling(self, call: ToolCall, answer: ToolMessage | None, execution: _Execution) -> Sibling:
        """Describe a call of a message. It may have ended already, before the run was paused."""
        in_subgraph = execution.graph is not self.root
        declared = self._transaction.graph_tools.declarations(call["name"], in_subgraph=in_subgraph)
        sibling = Sibling(call["name"], call["id"], declared[0] if declared else None)
        earlier = self._memo.call_in_superstep(execution.task.position, call["id"])
        if answer is not None:
            sibling.status = Status.FAILED if answer.status == "error" else Status.SUCCEEDED
        elif earlier is not None and earlier.refusal and not earlier.released:
            sibling.status = Status.FAILED
        elif earlier is not None and earlier.has_result:
            sibling.status = Status.SUCCEEDED
        sibling.was_made = earlier is not None and earlier.done
        return sibling

    def _end_call(self, run_id: UUID, status: Status, error: BaseException | None = None) -> None:
        execution = self._within.get(run_id)
        if execution and (place := execution.task.places.pop(run_id, None)):
            place.siblings.end(place.call, status, error)

    def _path_to(self, run_id: UUID | None) -> tuple[str, ...]:
        """The names of the nodes and tools within which a LangChain run takes place."""
        execution = cast("_Execution", self._within[run_id])
        tools: list[str] = []
        while run_id is not None and run_id != execution.run_id:
            if run_id in self._tool_names:
                tools.insert(0, self._tool_names[run_id])
            run_id = self._parents.get(run_id)
        return (*execution.path, *tools)

    def _start_task(
        self, task_id: str, inputs: object, metadata: dict[str, Any], run_id: UUID, parent_id: UUID | None
    ) -> _Execution:
        node, step, outer = metadata["langgraph_node"], metadata["langgraph_step"], self._within[parent_id]
        earlier = self._executions.get(task_id)
        path = path_of(metadata)
        if outer and is_called(metadata):
            graph, position = outer.graph, (*outer.task.position, Level(CALLED, 0, path))
            self._find_counters()
            names = (*outer.path, node)
        else:
            graph = self._graphs.get(parent_id) or self._start_graph(task_id, parent_id, step)
            graph.step, position = step, (*graph.parent, Level(graph.name, step, path))
            names = (*graph.path, node)
        if self.renumbered is not None:
            (after, at_most), self.renumbered = self.renumbered, None
            self._memo.shift(graph.name, after=after, by=min(at_most, step - after - 1))
        if earlier:
            earlier.task.has_failed = True
        self._memo.task_started(position)
        speaker = Speaker(Agent("/".join(names), agent_in(metadata) or ""), position, graph)
        self._memo.unfinished.task_started(position)
        self._memo.unfinished.take_up(speaker.agent, position)
        scope = current_scope()
        graph.may_continue = MAY_CONTINUE in metadata or (isinstance(scope, CallScope) and scope.may_continue)
        self._read_messages(graph, inputs, step)
        if self.endings.continues and not self._transaction.remote.started:
            self._recall_undeclared(graph)
        resumable_id = task_id if graph.resumable else None
        self._tasks[task_id] = task = Task(
            position, resumable_id, _only_call(inputs), graph.messages, outer and outer.task
        )
        if outer and is_called(metadata):
            outer.children.task_started(cast("Child", position[-1].child), task, Start(node, inputs))
        is_continued = self.endings.continues
        children = earlier.children if earlier else Children(task_id, self._transaction, may_be_resumed=is_continued)
        children.begin_attempt(task)
        self._executions[task_id] = _Execution(task_id, task, graph, names, speaker, run_id, children)
        return self._executions[task_id]

    def _find_counters(self) -> None:
        """Let the running task's children be numbered. Only callbacks for code within a task see its counters."""
        counters = Counters.of_running_task()
        if counters and (execution := self._executions.get(counters.task_id)):
            execution.children.number_with(counters)

    def _start_graph(self, task_id: str, run_id: UUID | None, step: int) -> GraphRun:
        """Register a subgraph when its first task starts, since no callback announces a subgraph."""
        outer = cast("_Execution", self._within[run_id])
        if (number := subgraph_number(task_id)) is None:
            if self._transaction.options.dry_run:
                self._stop("a dry run can't run a graph with a thread of its own, which would remember it")
            name, outer.detached = f"{DETACHED}{outer.detached}", outer.detached + 1
        else:
            # LangGraph leaves the number out of the id of an error handler that it resumes.
            name = str(number or outer.children.number_of_running_subgraph())
        outer.children.subgraph_started(outer.children.number_of_running_subgraph(), has_memory=has_memory(task_id))
        position = outer.task.position
        resumable = outer.graph.resumable and number is not None
        graph = self._graphs[run_id] = GraphRun(position, name, self._path_to(run_id), resumable)
        outer.task.show_messages(self._transaction)
        outer.task.on_failure.append((run_id, partial(self._memo.set_failed, position, name, failed=True)))
        self._memo.set_failed(position, name, failed=False)
        self._memo.running_graphs.add((position, name))
        self._memo.graph_started(position, name, step)
        return graph

    def _stop(self, reason: str) -> NoReturn:
        """Raise an error that the graph can't hide by handling it."""
        self._transaction.fail(error := CountermandError(reason))
        raise error

    def _end_graph(self, graph: GraphRun, outer: _Execution | None, error: BaseException | None) -> None:
        if outer is not None:
            # The outer graph may get only a summary of what this one's tools have returned.
            self._transaction.reads.scan(graph.messages, of_user=False, tainted=self._transaction.earlier.tainted)
            self._memo.running_graphs.discard((graph.parent, graph.name))
            if is_failure(error) and not graph.name.startswith(DETACHED):
                outer.children.set_failed(Child("graph", int(graph.name)))
            if isinstance(error, GraphInterrupt) and not graph.name.startswith(DETACHED):
                outer.children.set_paused(Child("graph", int(graph.name)))
            if error is None:
                self._memo.graph_returned(graph.parent, graph.name)
            # The interrupt of a graph with its own thread does not pause the graph around it.
            is_left_paused = graph.stopped and graph.name.startswith(DETACHED)
            if is_left_paused or not isinstance(error, GraphInterrupt):
                self.endings.graph_ended(graph, failed=is_left_paused or is_failure(error))

    def _read_messages(self, graph: GraphRun, state: object, step: int) -> None:
        match state:
            case {"messages": object() as messages} | object(messages=object() as messages):
                graph.messages = cast("list[object]", messages) if isinstance(messages, list) else ()
                self.endings.read(graph.messages, graph, step)
            case _:
                pass

    def _recall_undeclared(self, graph: GraphRun) -> None:
        """Note the undeclared tools in the messages of a run that was interrupted before its first step."""
        built_in = {tool.name for tool in KeepOpenMiddleware.tools}
        for message in takewhile(lambda message: not isinstance(message, HumanMessage), reversed(graph.messages)):
            if not isinstance(message, ToolMessage) or not message.name or message.name in built_in:
                continue
            if not self._transaction.graph_tools.is_declared(message.name, in_subgraph=graph is not self.root):
                self.countermand_scope.note_undeclared(message.name, has_run=True)

    def _pause_for_question(self, execution: _Execution) -> None:
        """Interrupt a task that ends although a call within it waits for the user's yes or no.

        Say a tool runs a subagent on a thread of its own, or catches all its errors. The subagent's interrupt then
        never reaches the chat, and the tool reports a failed subagent. So its task is interrupted here instead.
        """
        if execution.task.pause is None or execution.task.is_left_over or not execution.graph.resumable:
            return
        interrupt = GraphInterrupt(execution.task.pause)
        execution.graph.interrupted = True
        self._note_pause(execution, interrupt)
        raise interrupt

    def _note_pause(self, execution: _Execution, interrupt: GraphInterrupt) -> None:
        """Note that a task has to run again before the saga can commit."""
        position = execution.task.position
        if position[-1].graph == CALLED and (caller := self._within[self._parents[execution.run_id]]):
            caller.children.set_paused(cast("Child", position[-1].child))
        # A handler need not run again: its node may succeed when the run is resumed.
        is_handler = any(level.path.startswith(HANDLER) for level in position)
        if is_handler or execution.task.is_left_over or not execution.graph.resumable:
            return
        path = execution.speaker.agent.path
        self._memo.unfinished.task_paused(position, path)
        for number in execution.children.subgraphs if is_breakpoint(interrupt) else ():
            self.at_breakpoints.append(Subgraph(position, number, path, namespace_of(execution.id, number)))

    def _note_failure(self, run_id: UUID) -> None:
        """Release the calls of a node, runnable or tool. A handler, a fallback or a retry may hide that it failed."""
        execution = self._within.get(run_id)
        if execution is None or execution.task.is_left_over:
            # After a timeout, the failure of an attempt may be reported when the next one has begun.
            return
        if execution.run_id == run_id:
            execution.task.has_failed = True
            self._memo.task_failed(execution.task.position)
            own = execution.task.position[-1]
            if own.graph == CALLED and (caller := self._within[self._parents[run_id]]):
                caller.children.set_failed(cast("Child", own.child))
            return
        for inner, release in execution.task.on_failure:
            if self._is_within(inner, run_id):
                release()

    def _is_within(self, inner: UUID | None, outer: UUID) -> bool:
        return inner is not None and (inner == outer or self._is_within(self._parents.get(inner), outer))


def is_failure(error: BaseException | None) -> bool:
    """Whether an exception is a real error, and not an interrupt or a jump to a parent graph."""
    return error is not None and not isinstance(error, GraphBubbleUp) and not is_pause(error)


def _last_calls(
    messages: Sequence[object], last_answer: AIMessage | None
) -> tuple[Sequence[ToolCall], dict[str | None, ToolMessage]]:
    """Return the calls of a model's last message, and the answers that some of them have by their ids."""
    answers: dict[str | None, ToolMessage] = {}
    for message in reversed(messages):
        if isinstance(message, AIMessage):
            return message.tool_calls, answers
        if not isinstance(message, ToolMessage):
            break
        answers[message.tool_call_id] = message
    # The graph keeps its messages under another key.
    return (last_answer.tool_calls if last_answer else ()), {}


def _only_call(inputs: object) -> str | None:
    match inputs:
        case [{"type": "tool_call", "name": str(name)}] | {"tool_call": {"name": str(name)}}:
            return name
        case _:
            return None
