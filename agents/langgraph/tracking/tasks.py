"""``TaskTracker``: the callback handler by which a run sees each task of its graph and of all graphs within it.

The table of calls has to know which task makes a call, and which tasks fail or run again. LangGraph has no hook for
that, so the tracker reads it from LangChain's callbacks. ``run_tree.py`` keeps where each of their runs takes place.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple, cast, override
from uuid import UUID

from langchain_core.messages import AIMessage, BaseMessage
from langgraph.callbacks import GraphCallbackHandler, GraphInterruptEvent
from langgraph.errors import GraphBubbleUp, GraphInterrupt, ParentCommand
from langgraph.types import Interrupt

from countermand.agents.langgraph.calls.parallel_calls import (
    ParallelCallStatus,
)
from countermand.agents.langgraph.calls.scope import CallScope
from countermand.agents.langgraph.calls.task_context import TaskContext, agent_in
from countermand.agents.langgraph.internals import (
    STRUCTURED_RESPONSE,
    ScratchpadCounters,
    current_messages,
    has_memory,
    is_breakpoint,
    is_called,
    is_pause,
    is_prebuilt,
    namespace_of,
    path_of,
    reads_channels,
    subgraph_number,
)
from countermand.agents.langgraph.options import TransactionOptions
from countermand.agents.langgraph.table.unfinished_work import AgentId
from countermand.agents.langgraph.task_positions import (
    CALLED,
    DETACHED,
    ChildTaskId,
    PositionSegment,
    TaskPosition,
    is_handled,
)
from countermand.agents.langgraph.tool_arguments import initial_fields
from countermand.agents.langgraph.tracking.call_slots import CallSlots
from countermand.agents.langgraph.tracking.child_tasks import ChildTaskNumbering, ChildTaskStart, last_start
from countermand.agents.langgraph.tracking.completion import AgentNode, CompletionTracker, TrackedGraphRun
from countermand.agents.langgraph.tracking.handoff_guard import HandoffGuard
from countermand.agents.langgraph.tracking.malformed_calls import reject_call
from countermand.agents.langgraph.tracking.pauses import PauseTracker, waits_for_call
from countermand.agents.langgraph.tracking.run_tree import RunTree, TaskAttempt
from countermand.agents.langgraph.tracking.undeclared_calls import UndeclaredCalls
from countermand.agents.langgraph.transaction.message_forms import last_calls, unanswered_calls
from countermand.tools.adapters.saga_tool import DECLARED, TASK, current_scope, error_in, message_in

MAY_CONTINUE = "__countermand_may_continue"
"""The entry of the metadata by which a nested graph whose refusals roll nothing back marks its tasks."""

_RETRY_TAG = "retry:attempt:"
"""Begins the tag that ``with_retry()`` gives to each attempt but the first."""


class SuperstepShift(NamedTuple):
    """Updates or a fork have inserted supersteps: ``after`` which one, and how many ``at_most``."""

    after: int
    at_most: int


class SubgraphRun(NamedTuple):
    """A subgraph that a task has run. It need not have had a task of its own.

    Attributes:
        parent: That task's position.
        number: Its number among that task's subgraphs.
        path: The names of the nodes and tools that lead to it.
        namespace: The namespace of its checkpoints.
    """

    parent: TaskPosition
    number: int
    path: str
    namespace: str


class TaskTracker(GraphCallbackHandler):
    """Gives each task its position, and tells the table of calls which code has failed or runs again.

    Attributes:
        countermand_scope: The scope of the run's calls. A graph with a thread of its own inherits only the callbacks,
            so its tools look for a handler with an attribute of this name.
        root: The run of the outermost graph.
        output: What that graph has returned.
        completion: Tracks whether its agents finish.
        pauses: Decides what its interrupts mean for the saga.
        at_breakpoints: The subgraphs of the tasks that a breakpoint within them has paused.
        interrupt_ids: The ids of the interrupts that tasks have raised.
        superstep_shift: Set until the first task shows how many supersteps an update or a fork has inserted.
    """

    # The callbacks run in the context of the code that they report, and their errors are not swallowed.
    run_inline = True
    raise_error = True

    def __init__(self, outer: CallScope, options: TransactionOptions, root: TrackedGraphRun) -> None:
        self._tasks: dict[str, TaskContext] = {}
        self.countermand_scope = outer.nested(options, self._tasks)
        self.root = root
        self.output: object = None
        self._undeclared = UndeclaredCalls(self.countermand_scope, root)
        self.completion = CompletionTracker(outer.transaction, options.may_end_early, self._undeclared.counts_as_read)
        self.pauses = PauseTracker(options.on_interrupt, outer.transaction.run_state, self.completion)
        self.superstep_shift: SuperstepShift | None = None
        self.at_breakpoints: list[SubgraphRun] = []
        self.interrupt_ids: set[str] = set()
        self._handoffs = HandoffGuard(outer.transaction, self.completion)
        self._transaction = outer.transaction
        self._calls = outer.transaction.calls
        self._unfinished = outer.transaction.run_state.unfinished
        # By LangGraph's id of a task, its latest attempt.
        self._attempts: dict[str, TaskAttempt] = {}
        self._runs = RunTree()
        # By the id of a LangChain run: the graph or the model call that it is.
        self._graphs: dict[UUID | None, TrackedGraphRun] = {}
        self._agent_nodes: dict[UUID, AgentNode] = {}
        self._slots = CallSlots(outer.transaction)

    @property
    def has_begun(self) -> bool:
        """Whether a task has started."""
        return bool(self._attempts)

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
            # The first LangChain run is the outermost graph.
            self._graphs[run_id] = self.root
            self._runs.add(run_id, None, None)
            self._calls.running_graphs.add(((), self.root.name))
            return

        self._notice_retry(parent_run_id, kwargs.get("tags"))
        metadata = metadata or {}
        # ``ChildTaskNumbering`` learns from this with which name and input a subgraph starts.
        last_start.set(ChildTaskStart(kwargs.get("name") or "", inputs))
        task_id: str = metadata.get(TASK, "")
        outer = self._runs.task_around(parent_run_id)
        # The runnables within a task have its metadata, too.
        is_within_that_task = outer is not None and outer.id == task_id
        # After a handoff, LangGraph runs the node's routers outside of its task's LangChain run.
        earlier = self._attempts.get(task_id)
        if earlier and isinstance(earlier.error, ParentCommand) and earlier.parent_run_id == parent_run_id:
            attempt = earlier
        elif task_id and parent_run_id in self._runs and not is_within_that_task:
            attempt = self._start_task(task_id, inputs, metadata, run_id, parent_run_id)
        else:
            attempt = outer or self._attempts.get(task_id)
            self._find_counters()
        self._runs.add(run_id, parent_run_id, attempt)

    @override
    def on_chain_end(self, outputs: object, *, run_id: UUID, **kwargs: Any) -> None:
        if graph := self._graphs.get(run_id):
            if graph is self.root:
                self.output = outputs
            self._read_messages(graph, outputs, graph.step + 1)
            if not graph.interrupted and _has_structured_response(outputs):
                self.completion.check_structured_response(graph)
            self._end_graph(graph, self._runs.task_around(run_id), None)
        elif attempt := self._runs.task_of(run_id):
            self._calls.task_stopped(attempt.task.position)
            of_call = attempt.task.pause
            self._pause_anyway(attempt, attempt.children.open_interrupts if of_call is None else of_call)
            self._undeclared.record(attempt.graph, self.completion.answered_without_tool(outputs))
            self.completion.node_returned(attempt.agent_node, outputs)
            # After a timeout, an attempt may return when the next one has begun.
            if self._attempts[attempt.id] is attempt:
                attempt.children.parent_returned()
                self._unfinished.task_returned(attempt.task.position)
            if not attempt.task.is_left_over:
                self._calls.task_returned(attempt.task.position)
            if attempt.caller:
                self._transaction.task_results.append((attempt.task.node, outputs))

    @override
    def on_chain_error(self, error: BaseException, *, run_id: UUID, **kwargs: Any) -> None:
        attempt = self._runs.task_around(run_id)
        if graph := self._graphs.get(run_id):
            hidden = self._hidden_by_handoff(graph) if isinstance(error, ParentCommand) else None
            self._end_graph(graph, attempt, hidden or error)
            if hidden:
                raise hidden
            return

        if failed_task := self._runs.task_of(run_id):
            try:
                self._task_raised(failed_task, error)
            finally:
                # Only now, so that a call which waits for this task sees that it has failed.
                self._calls.task_stopped(failed_task.task.position)
        elif attempt and isinstance(error, GraphInterrupt):
            # Before ``on_interrupt``, which a reader who leaves the stream at the interrupt's chunk never reaches.
            attempt.graph.interrupted = True
        elif is_failure(error):
            self._record_failure(run_id)

    def _task_raised(self, attempt: TaskAttempt, error: BaseException) -> None:
        """Record that a task has failed, has paused, or has jumped to a parent graph."""
        attempt.error = error
        attempt.task.questions.task_raised(error)
        if isinstance(error, ParentCommand):
            attempt.children.parent_stopped()
            self._handoffs.task_left_graph(attempt.agent_node, error)
        # The node returns no answers, so nothing shows which of those calls it has made.
        self._undeclared.record(attempt.graph, attempt.may_call)
        if isinstance(error, GraphInterrupt):
            self._record_pause(attempt, error)
            return

        # A tool may have raised an error of its own for a call's interrupt. A cancellation is never replaced.
        if isinstance(error, Exception):
            self._pause_anyway(attempt, attempt.task.pause)
        if is_failure(error):
            self._record_failure(attempt.run_id)

    @override
    def on_interrupt(self, event: GraphInterruptEvent) -> None:
        if graph := self._graphs.get(event.run_id):
            graph.interrupted = True
            # LangGraph also reports the interrupts of ``@task``s that their caller has caught, and runs no further
            # node. An entrypoint has none, so it has reached its end.
            graph.stopped = not (graph.is_entrypoint and self.pauses.were_all_caught)
            graph.interrupts = tuple(event.interrupts)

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
        name = serialized["name"]
        self._notice_retry(parent_run_id, kwargs.get("tags"))
        self._record_within_task(run_id, parent_run_id, name, kwargs.get("tool_call_id"))
        self.completion.tool_started(name, kwargs.get("tool_call_id"), kwargs.get("inputs") or {})
        self._transaction.graph_tools.tool_started(name, metadata or {})

        if attempt := self._runs.task_around(run_id):
            # A resumed run may begin with this task, and the policy must still know what the thread has read.
            attempt.task.messages = attempt.task.messages or current_messages()
            attempt.task.outer_call_ids[run_id] = self._runs.call_around(parent_run_id)
            # A tool that another tool calls is not one of the calls in the model's message.
            if not self._runs.tool_of(parent_run_id):
                call_id = kwargs.get("tool_call_id")
                if slot := self._slots.assign(
                    attempt.task, attempt.graph, name, call_id, task_id=attempt.id, task_run=attempt.run_id
                ):
                    attempt.task.slots[run_id] = slot
                if attempt.task.only_call and call_id in unanswered_calls(attempt.task.messages):
                    # A reviewer may have changed the call's tool, which the task's input does not show.
                    attempt.task.only_call = name

        if DECLARED not in (metadata or {}):
            self._undeclared.innermost_scope().record_undeclared(name)

    @override
    def on_retriever_start(
        self, serialized: dict[str, Any], query: str, *, run_id: UUID, parent_run_id: UUID | None = None, **kwargs: Any
    ) -> None:
        # A retriever may run a graph or a declared tool, whose callbacks name it as their parent.
        self._record_within_task(run_id, parent_run_id)
        self._transaction.reads.record_read()

    @override
    def on_tool_end(self, output: object, *, run_id: UUID, **kwargs: Any) -> None:
        self._check_handoff(run_id, output)
        # A tool with ``handle_tool_error`` returns its error.
        has_failed = error_in(output) is not None
        self._end_call(run_id, ParallelCallStatus.FAILED if has_failed else ParallelCallStatus.SUCCEEDED)
        if message := message_in(output):
            self.completion.record_reviewers_tool(self._runs.tool_of(run_id), message.tool_call_id)
        if has_failed:
            self._record_failure(run_id)
        elif message:
            self.completion.tool_answered(self._runs.tool_of(run_id), message.tool_call_id)

    @override
    def on_tool_error(self, error: BaseException, *, run_id: UUID, **kwargs: Any) -> None:
        self._end_call(run_id, ParallelCallStatus.PAUSED if is_pause(error) else ParallelCallStatus.FAILED, error)
        if is_failure(error):
            self._record_failure(run_id)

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
        attempt = self._runs.task_around(parent_run_id)
        self._find_counters()
        # LangChain marks the calls that its middleware makes for itself, as for a summary.
        if attempt is None or "lc_source" in (metadata or {}):
            return
        agent_node = attempt.agent_node
        path = self._runs.path_to(parent_run_id)
        is_within_tool = path != attempt.path
        if is_within_tool:
            if not (invocation_params or {}).get("tools"):
                # A tool uses the model for its own result, as a translation does. No work depends on that answer.
                return
            agent_node = AgentNode(AgentId("/".join(path)), agent_node.position, agent_node.graph)
        self._agent_nodes[run_id] = agent_node
        self.completion.model_asked(agent_node, messages[0])

    @override
    def on_llm_error(self, error: BaseException, *, run_id: UUID, **kwargs: Any) -> None:
        agent_node = self._agent_nodes.pop(run_id, None)
        if agent_node and is_failure(error):
            self.completion.model_failed(agent_node, error)

    def model_responded(self, run_id: UUID, response: AIMessage) -> None:
        """Record the response of the model call with this id."""
        agent_node = self._agent_nodes.pop(run_id, None)
        if agent_node:
            self.completion.model_responded(agent_node, response)

        has_calls_or_stops = self._calls.rows or self._unfinished.stops
        if has_calls_or_stops and not self._transaction.saga_client.started:
            # A pause would start the saga, to keep those for the resumed run. The saga needs its principal then, which
            # can be read only now, within a task.
            self._transaction.apply_options()

        # Arguments that are not JSON never reach their tool, and an agent takes that message for its last.
        in_subgraph = agent_node is None or agent_node.graph is not self.root
        for call in response.invalid_tool_calls:
            name = call["name"] or ""
            if self._transaction.graph_tools.has_effect(name, in_subgraph=in_subgraph):
                scope = current_scope() or self.countermand_scope
                scope.record_invalid(name, None, "its arguments are invalid")

    def run_failed(self, error: BaseException | None) -> None:
        """Require the tasks through which an error has ended the run to run again, before a resumed run commits."""
        for attempt in [*self._attempts.values()]:
            if attempt.error is error and attempt.graph.resumable:
                self._unfinished.task_paused(attempt.task.position, attempt.agent_node.agent.path)

    def last_call_ids(self) -> tuple[str, ...]:
        """The ids of the calls with which the messages of the paused graphs end."""
        graphs = [self.root, *(task.graph for task in self.pauses.tasks)]
        calls = [call for graph in graphs for call in last_calls(graph.messages, graph.last_response)[0]]
        return tuple(sorted({call["id"] or "" for call in calls}))

    def _check_handoff(self, run_id: UUID, output: object) -> None:
        """Give the model an error in place of a handoff that can't take place together with its other calls."""
        attempt = self._runs.task_around(run_id)
        if attempt is None or run_id not in attempt.task.slots:
            return
        slot = attempt.task.slots[run_id]
        if reason := self._handoffs.review(
            self._undeclared.innermost_scope(), attempt.task, attempt.agent_node, slot, output
        ):
            self._end_call(run_id, ParallelCallStatus.FAILED)
            self._record_failure(run_id)
            reject_call(slot.call.name, reason)

    def _hidden_by_handoff(self, graph: TrackedGraphRun) -> Exception | None:
        """The error or the interrupts of the tasks parallel to a handoff, which LangGraph would drop.

        Raised in the handoff's place, they let the graph be retried or resumed. The handoff's task then runs again.
        Interrupts on which no call depends are dropped, as they are without Countermand.
        """
        tasks = [each for each in [*self._attempts.values()] if each.graph is graph and not each.caller]
        pauses: list[GraphInterrupt] = []
        for attempt in tasks:
            error = attempt.error
            if any(is_handled(attempt.task.position, by=other.task.position) for other in tasks):
                continue
            if isinstance(error, GraphInterrupt):
                pauses.append(error)
            elif isinstance(error, Exception) and not isinstance(error, GraphBubbleUp):
                return error
        if not pauses or self.pauses.try_to_drop(graph):
            return None
        return GraphInterrupt([raised for pause in pauses for raised in pause.args[0]])

    def _record_within_task(
        self, run_id: UUID, parent_id: UUID | None, tool: str = "", call_id: str | None = None
    ) -> None:
        """Register a LangChain run that belongs to the same task as its parent."""
        self._runs.add(run_id, parent_id, self._runs.task_around(parent_id), tool, call_id)
        self._find_counters()

    def _end_call(self, run_id: UUID, status: ParallelCallStatus, error: BaseException | None = None) -> None:
        """Unblock the calls of the same message that are waiting for this one."""
        attempt = self._runs.task_around(run_id)
        if attempt is None or run_id not in attempt.task.slots:
            return
        slot = attempt.task.slots.pop(run_id)
        slot.siblings.end(slot.call, status, error)
        if isinstance(error, GraphInterrupt) and slot.siblings.is_needed(slot.call):
            # The calls that need this one pause without a question, so a middleware must not swallow this one's.
            attempt.task.must_pause(error.args[0])

    def _start_task(
        self, task_id: str, inputs: object, metadata: dict[str, Any], run_id: UUID, parent_id: UUID | None
    ) -> TaskAttempt:
        """Register an attempt at a task, and unclaim the calls whose results the graph has lost with earlier ones."""
        node = metadata["langgraph_node"]
        step = metadata["langgraph_step"]
        outer = self._runs.task_around(parent_id)
        caller = outer if is_called(metadata) else None
        if caller:
            # A ``@task`` has no graph of its own, and belongs to that of its caller.
            graph = caller.graph
            position = (*caller.task.position, PositionSegment(CALLED, 0, path_of(metadata)))
            names = (*caller.path, node)
            self._find_counters()
        else:
            graph = self._graphs.get(parent_id) or self._start_graph(task_id, parent_id, step)
            graph.step = step
            position = (*graph.parent, PositionSegment(graph.name, step, path_of(metadata)))
            names = (*graph.path, node)
        self._finish_superstep_shift(graph, step)

        earlier = self._attempts.get(task_id)
        if earlier:
            # After a timeout, that attempt may still be running.
            earlier.task.has_failed = True
        agent_node = AgentNode(
            AgentId("/".join(names), agent_in(metadata) or ""), position, graph, is_prebuilt(metadata)
        )
        self._calls.task_started(position)
        self._unfinished.task_started(position)
        self._unfinished.take_up(agent_node.agent, position)

        # A nested wrapped graph passes its ``rollback`` option in the metadata, and a block in its scope.
        scope = current_scope()
        graph.may_continue = MAY_CONTINUE in metadata or (isinstance(scope, CallScope) and scope.may_continue)
        self._read_messages(graph, inputs, step)
        continues_turn = self.completion.continues and not self.completion.begins_turn
        if continues_turn and not self._transaction.saga_client.started:
            self._undeclared.recall(graph)
        may_call = self._undeclared.unanswered(graph)
        self._undeclared.check(graph, may_call)

        resumable_id = task_id if graph.resumable else None
        only_call = _only_call(inputs)
        is_tool_node = only_call is not None or self._transaction.graph_tools.is_tool_node(node)
        child = position[-1].child
        task = TaskContext(
            position,
            resumable_id,
            only_call,
            graph.messages,
            outer.task if outer else None,
            is_tool_node=is_tool_node,
            node=node,
            given=inputs,
            responses=agent_node.responses,
            initial_state=initial_fields(inputs) if reads_channels(metadata) else {},
            rank=outer.children.rank_of(child) if outer and child else None,
        )
        self._tasks[task_id] = task
        if caller:
            caller.children.task_started(cast("ChildTaskId", child), task, ChildTaskStart(node, inputs))
        if earlier:
            children = earlier.children
        else:
            children = ChildTaskNumbering(task_id, self._transaction, may_be_resumed=self.completion.continues)
        children.begin_attempt(task)

        attempt = TaskAttempt(task_id, task, graph, names, agent_node, run_id, parent_id, caller, children, may_call)
        self._attempts[task_id] = attempt
        return attempt

    def _finish_superstep_shift(self, graph: TrackedGraphRun, step: int) -> None:
        """Correct the estimate of how many supersteps were inserted, now that the first task has its ``step``."""
        if self.superstep_shift is None:
            return
        after, at_most = self.superstep_shift
        self.superstep_shift = None
        self._calls.shift(graph.name, after=after, by=min(at_most, step - after - 1))

    def _find_counters(self) -> None:
        """Pass LangGraph's counters for the running task's ``@task``s and subgraphs to ``ChildTaskNumbering``.

        Only callbacks for code within a task can see those counters, so the start callbacks look for them.
        """
        counters = ScratchpadCounters.of_running_task()
        if counters is None:
            return
        if attempt := self._attempts.get(counters.task_id):
            attempt.counters = counters
            attempt.children.number_with(counters)

    def _start_graph(self, task_id: str, run_id: UUID | None, step: int) -> TrackedGraphRun:
        """Register a subgraph when its first task starts, since no callback announces a subgraph."""
        outer = cast("TaskAttempt", self._runs.task_around(run_id))
        number = subgraph_number(task_id)
        if number is None:
            # The graph was invoked with a thread of its own. LangGraph gives it no number, so it is counted here.
            name = f"{DETACHED}{outer.detached}"
            outer.detached += 1
        else:
            # LangGraph leaves the number out of the id of an error handler that it resumes. So 0 may be wrong, and the
            # outer task's counter decides.
            name = str(number or outer.children.number_of_running_subgraph())
        outer.children.subgraph_started(outer.children.number_of_running_subgraph(), has_memory=has_memory(task_id))

        position = outer.task.position
        resumable = outer.graph.resumable and number is not None
        graph = TrackedGraphRun(position, name, self._runs.path_to(run_id), resumable)
        self._graphs[run_id] = graph

        # The subgraph may make a call without the outer task's messages, which the policy has to know.
        outer.task.show_messages(self._transaction)
        # If a tool or a runnable around the subgraph fails later, the subgraph's result is lost with it.
        outer.task.on_failure.append((run_id, partial(self._calls.graph_failed, position, name)))
        self._calls.graph_started(position, name, step)
        return graph

    def _end_graph(self, graph: TrackedGraphRun, outer: TaskAttempt | None, error: BaseException | None) -> None:
        """Record how a subgraph ended. ``WrappedGraphRun`` does that for the outermost graph, which has no task."""
        self._calls.running_graphs.discard((graph.parent, graph.name))
        if outer is None:
            return
        # The policy has to see what this graph's tools have returned. The outer graph may get only a summary of that.
        self._transaction.reads.scan(graph.messages, of_user=False, earlier=self._transaction.earlier.policy_state)

        has_own_thread = graph.name.startswith(DETACHED)
        is_interrupted = isinstance(error, GraphInterrupt)
        if not has_own_thread:
            child = ChildTaskId("graph", int(graph.name))
            if is_failure(error):
                outer.children.set_failed(child)
            if isinstance(error, GraphInterrupt):
                outer.children.set_paused(child, error)
        if error is None:
            self._calls.graph_returned(graph.parent, graph.name, since=graph.started)
            self._handoffs.graph_returned(graph)
        elif isinstance(error, ParentCommand):
            self._handoffs.graph_left(graph, error)

        # An interrupted subgraph has not ended, since it is resumed with the run. But a graph with its own thread
        # returns at its interrupt, and the outer graph continues without it. So that counts as a failure.
        is_left_paused = graph.stopped and has_own_thread
        if not is_interrupted:
            self.completion.graph_ended(graph, failed=is_left_paused or is_failure(error))

    def _read_messages(self, graph: TrackedGraphRun, state: object, step: int) -> None:
        """Look at the ``messages`` of a graph's state, which may be a dict or an object."""
        match state:
            case {"messages": object() as messages} | object(messages=object() as messages):
                graph.messages = cast("list[object]", messages) if isinstance(messages, list) else ()
                self.completion.read(graph.messages, graph, step)
            case _:
                pass

    def _pause_anyway(self, attempt: TaskAttempt, swallowed: tuple[Interrupt, ...] | None) -> None:
        """Interrupt a task that ends although a call or a child within it waits, and drop what it has returned.

        Say a tool runs a subagent on a thread of its own, or catches all its errors. The subagent's interrupt then
        never reaches the chat, and the tool reports a failed subagent. So its task is interrupted here instead.
        """
        if swallowed is None or attempt.task.is_left_over or not attempt.graph.resumable:
            return
        if attempt.counters:
            attempt.counters.discard_output()
        interrupt = GraphInterrupt(swallowed)
        self._record_pause(attempt, interrupt)
        raise interrupt

    def _record_pause(self, attempt: TaskAttempt, interrupt: GraphInterrupt) -> None:
        """Record that a task has to run again before the saga can commit."""
        position = attempt.task.position
        if not attempt.task.is_left_over:
            attempt.task.questions.task_paused(interrupt, self._calls.made_by(position))
        attempt.graph.interrupted = True
        attempt.children.parent_stopped()
        if caller := attempt.caller:
            caller.children.set_paused(cast("ChildTaskId", position[-1].child), interrupt)
        self.interrupt_ids.update(raised.id for raised in interrupt.args[0])
        outer = attempt.task.outer
        if outer and attempt.graph.resumable and any(map(waits_for_call, interrupt.args[0])):
            # An approval raises where the plain code does not, so an ``except`` may take it for an error.
            outer.must_pause(interrupt.args[0])
        # A graph with a thread of its own returns at its interrupt, and the run goes on.
        if not any(segment.graph.startswith(DETACHED) for segment in position):
            self.pauses.task_paused(attempt.agent_node, interrupt)
        if attempt.task.is_left_over or not attempt.graph.resumable:
            return
        path = attempt.agent_node.agent.path
        self._unfinished.task_paused(position, path)
        if is_breakpoint(interrupt):
            for number in attempt.children.subgraphs:
                self.at_breakpoints.append(SubgraphRun(position, number, path, namespace_of(attempt.id, number)))

    def _notice_retry(self, parent_id: UUID | None, tags: Sequence[str] | None) -> None:
        """Unclaim the calls of the earlier attempts of ``with_retry()``, which takes even an interrupt for an error."""
        if parent_id and any(tag.startswith(_RETRY_TAG) for tag in tags or ()):
            attempt = self._runs.task_around(parent_id)
            if attempt and attempt.task.pause is None:
                self._record_failure(parent_id)

    def _record_failure(self, run_id: UUID) -> None:
        """Unclaim the calls of a node, runnable or tool. A handler, a fallback or a retry may hide that it failed."""
        attempt = self._runs.task_around(run_id)
        if attempt is None or attempt.task.is_left_over:
            # After a timeout, the failure of an attempt may be reported when the next one has begun.
            return
        if attempt.run_id == run_id:
            attempt.task.has_failed = True
            self._calls.task_failed(attempt.task.position)
            if caller := attempt.caller:
                caller.children.set_failed(cast("ChildTaskId", attempt.task.position[-1].child))
            return
        # Only a part of the task has failed, so only the calls and subgraphs within that part are unclaimed.
        for inner, unclaim in attempt.task.on_failure:
            if self._runs.is_within(inner, run_id):
                unclaim()


def is_failure(error: BaseException | None) -> bool:
    """Whether an exception is a real error, and not an interrupt or a jump to a parent graph."""
    return error is not None and not isinstance(error, GraphBubbleUp) and not is_pause(error)


def failure_in(error: BaseException | None) -> BaseException | None:
    """Return an exception if it is a real error, and otherwise None."""
    return error if is_failure(error) else None


def _has_structured_response(output: object) -> bool:
    return isinstance(output, dict) and cast("dict[str, object]", output).get(STRUCTURED_RESPONSE) is not None


def _only_call(inputs: object) -> str | None:
    """Return the tool's name if a task's input is one tool call, as an agent sends it to its ``ToolNode``."""
    match inputs:
        case [{"type": "tool_call", "name": str(name)}] | {"tool_call": {"name": str(name)}}:
            return name
        case _:
            return None
