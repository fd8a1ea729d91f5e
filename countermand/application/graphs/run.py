"""``GraphRun``: one ``invoke`` or ``stream`` of a graph in a transaction. As a callback handler, it sees each task."""

import uuid
from collections.abc import Sequence
from typing import Any, cast
from uuid import UUID

from langchain_core.messages import AIMessage
from langchain_core.outputs import LLMResult
from langchain_core.runnables import RunnableConfig, ensure_config
from langchain_core.runnables.config import merge_configs
from langgraph.callbacks import GraphCallbackHandler, GraphInterruptEvent
from langgraph.errors import GraphBubbleUp, GraphInterrupt
from typing_extensions import override

from countermand.application.calls.approvals import Questions
from countermand.application.calls.attempts import interrupts
from countermand.application.calls.ledger import DETACHED, HANDLER, Level
from countermand.application.calls.scope import CallScope
from countermand.application.calls.step import Task
from countermand.application.calls.transaction import Transaction
from countermand.application.engine.waiting import Mode
from countermand.application.graphs.middleware import marker_of
from countermand.application.graphs.notices import Graph
from countermand.application.langgraph_internals import handles_tool_errors, is_error_handler
from countermand.saga.model.types import Effect
from countermand.tools.langchain import catalog
from countermand.tools.langchain.invocation import error_in
from countermand.tools.langchain.saga_tool import SCOPE

_RUN = "__countermand_run"
_TASK = "langgraph_checkpoint_ns"
_LIMITS = ("ModelCallLimitMiddleware", "ToolCallLimitMiddleware")
_MODEL_NODES = {"model", "agent"}
_REASON_FIELDS = ("finish_reason", "stop_reason", "stopReason", "done_reason", "status")
_CUT_OFF = {"length", "max_tokens", "incomplete", "content_filter", "malformed_function_call"}


class GraphRun(CallScope, GraphCallbackHandler):
    """A run within a task of another one. ``RootRun`` adds what the outermost one needs.

    Args:
        transaction: The transaction around it.
        graph: The graph.
        parent: The task that runs it.
        name: Its name in positions; the same when it is run again.
    """

    run_inline = True
    raise_error = True
    ignore_chat_model = ignore_retriever = True  # pyright: ignore[reportAssignmentType, reportIncompatibleMethodOverride]

    def __init__(self, transaction: Transaction, graph: Graph, parent: Task, name: str) -> None:
        super().__init__(transaction, parent)
        self.graph, self.name = graph, name
        self.resumable = parent.questions is not None and not name.startswith(DETACHED)
        self.interrupted = self.stopped_at_interrupt = False
        self._cut_short = ""
        self._calling_answer: str | None = None
        self._id = uuid.uuid4().hex
        self._chains: dict[UUID | None, str | None] = {}
        self._parents: dict[UUID, UUID | None] = {}
        self._executions: dict[str | None, UUID] = {}
        self._tasks: dict[str | None, Task] = {}
        self._messages: Sequence[object] = ()

    async def begin(self, given: object, config: RunnableConfig, mode: Mode) -> tuple[object, RunnableConfig]:  # noqa: ARG002 - for ``RootRun``
        """Return the input and the config to run the graph with."""
        self.transaction.ledger.set_failed(self._block.position, self.name, failed=False)
        self.transaction.ledger.running_graphs.add((self._block.position, self.name))
        self._block.show_messages(self.transaction)
        callbacks = merge_configs({"callbacks": config.get("callbacks")}, {"callbacks": [self]}).get("callbacks")
        return given, config | {
            "callbacks": callbacks,
            "metadata": {**(config.get("metadata") or {}), _RUN: self._id},
            "configurable": {**(config.get("configurable") or {}), SCOPE: self},
        }

    async def yielding(self, mode: Mode) -> None:  # noqa: ARG002 - for ``RootRun``
        """The stream hands a chunk to its reader, who may never return."""
        # A graph may have handled the error of a call, and would go on to call its model.
        self.transaction.check_open()

    def continuing(self) -> None:
        """The reader asks for the next chunk."""

    async def end(self, error: BaseException | None, mode: Mode) -> None:  # noqa: ARG002 - for ``RootRun``
        """The run has ended."""
        self.transaction.ledger.running_graphs.discard((self._block.position, self.name))
        # The interrupt of a graph with its own thread does not pause the graph around it.
        unfinished = self.stopped_at_interrupt and self.name.startswith(DETACHED)
        if unfinished or self._cut_short or _is_failure(error):
            self.transaction.ledger.set_failed(self._block.position, self.name, failed=True)

    @override
    def task(self, config: RunnableConfig | None) -> Task:
        for known in (ensure_config(), config or {}):
            if task := self._tasks.get((known.get("metadata") or {}).get(_TASK)):
                return task
        return self._block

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
        if not metadata or metadata.get(_RUN) != self._id:
            return
        # The first chain is the graph's own.
        task_id = self._chains[run_id] = metadata.get(_TASK) if self._chains else None
        parent_id, self._parents[run_id] = self._chains.get(parent_run_id, task_id), parent_run_id
        if task_id is not None and (task_id != parent_id or task_id not in self._tasks):
            self._tasks[task_id] = self._start_task(inputs, metadata, self._tasks.get(parent_id))
            self._executions[task_id] = run_id

    @override
    def on_tool_start(
        self,
        serialized: dict[str, Any],
        input_str: str,
        *,
        run_id: UUID,
        parent_run_id: UUID | None = None,
        **kwargs: Any,
    ) -> None:
        if parent_run_id in self._chains:
            self._chains[run_id], self._parents[run_id] = self._chains[parent_run_id], parent_run_id

    @override
    def on_tool_end(self, output: object, *, run_id: UUID, **kwargs: Any) -> None:
        if error_in(output) is not None:
            self._note_failure(run_id)

    @override
    def on_tool_error(self, error: BaseException, *, run_id: UUID, **kwargs: Any) -> None:
        if _is_failure(error):
            self._note_failure(run_id)

    @override
    def on_chain_error(self, error: BaseException, *, run_id: UUID, **kwargs: Any) -> None:
        # Before ``on_interrupt``, which a reader who leaves the stream at the interrupt's chunk never reaches.
        self.interrupted |= isinstance(error, GraphInterrupt) and run_id in self._chains
        if _is_failure(error):
            self._note_failure(run_id)

    @override
    def on_chain_end(self, outputs: object, *, run_id: UUID, **kwargs: Any) -> None:
        match outputs:
            case {"jump_to": "end"} if self._node_of(run_id).startswith(_LIMITS):
                self._cut_short = "the agent reached its limit of calls"
            case {"messages": [AIMessage(id=str(answer_id), tool_calls=[])]} if answer_id == self._calling_answer:
                # As ``create_react_agent`` does at its recursion limit.
                self._cut_short = "the agent dropped its model's last calls"
            case _:
                pass

    @override
    def on_llm_error(self, error: BaseException, *, parent_run_id: UUID | None = None, **kwargs: Any) -> None:
        # ``ModelRetryMiddleware`` makes an answer of the last error, and the agent then seems to have finished.
        if self._node_of(parent_run_id) == "model":
            self._cut_short = f"the agent's model failed with {type(error).__name__}"

    @override
    def on_llm_end(self, response: LLMResult, *, parent_run_id: UUID | None = None, **kwargs: Any) -> None:
        answer = next(
            (getattr(choice, "message", None) for choices in response.generations for choice in choices), None
        )
        if not (isinstance(answer, AIMessage) and (node := self._node_of(parent_run_id))):
            return
        # Arguments that are not JSON never reach their tool, and an agent takes that message for its last.
        for name in (call["name"] or "" for call in answer.invalid_tool_calls):
            if name in catalog.names() and all(tool.effect is not Effect.READ for tool in catalog.namesakes(name)):
                self._refuse_invalid(name, None)
        if node in _MODEL_NODES:
            reasons = {str(answer.response_metadata.get(field)).lower() for field in _REASON_FIELDS} & _CUT_OFF
            cut_off = reasons and not answer.tool_calls
            self._cut_short = f"the model's last answer was cut off ({min(reasons)})" if cut_off else ""
            self._calling_answer = answer.id if answer.tool_calls else None

    @override
    def on_interrupt(self, event: GraphInterruptEvent) -> None:
        if event.run_id in self._chains:
            self.interrupted = self.stopped_at_interrupt = True

    def _note_failure(self, run_id: UUID) -> None:
        """Release the calls of a node, runnable or tool. A handler, a fallback or a retry may hide that it failed."""
        if (task := self._tasks.get(task_id := self._chains.get(run_id))) is None:
            return
        if self._executions[task_id] == run_id:
            self.transaction.ledger.task_failed(task.position)
        else:
            for caller, release in task.on_failure:
                if self._is_within(caller, run_id):
                    release()

    def _is_within(self, inner: UUID | None, outer: UUID) -> bool:
        return inner is not None and (inner == outer or self._is_within(self._parents.get(inner), outer))

    def _node_of(self, chain: UUID | None) -> str:
        task = self._tasks.get(self._chains.get(chain))
        return task.position[-1].path.rpartition("[")[0] if task else ""

    def _start_task(self, inputs: object, metadata: dict[str, Any], caller: Task | None) -> Task:
        """``caller`` is the task that has called this one, in the functional API."""
        node = metadata["langgraph_node"]
        path = f"{node}{[part for part in metadata['langgraph_path'] if type(part) is int]}"
        if is_error_handler(self.graph, node):
            # One handler can serve several nodes.
            path = f"{HANDLER}{[*metadata['langgraph_path']]}"
        level = Level("task", 0, path) if caller else Level(self.name, metadata["langgraph_step"], path)
        position = (*(caller or self._block).position, level)
        self.transaction.ledger.task_started(position)
        only_call = None
        match inputs:
            case [{"type": "tool_call", "name": str(only_call)}] | {"tool_call": {"name": str(only_call)}}:
                pass
            case {"messages": object() as messages} | object(messages=object() as messages):
                self._messages = cast("list[object]", messages) if isinstance(messages, list) else ()
            case _:
                pass
        marker = marker_of(self.graph)
        may_continue = (caller or self._block).may_continue or bool(marker and marker.terms.on_refusal == "continue")
        handles_errors = marker is not None or handles_tool_errors(self.graph, node)
        questions = Questions(self.transaction.ledger) if self.resumable else None
        return Task(position, questions, only_call, handles_errors, self._messages, may_continue)


def _is_failure(error: BaseException | None) -> bool:
    return error is not None and not isinstance(error, GraphBubbleUp) and not interrupts(error)
