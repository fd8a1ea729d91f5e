"""``CallScope``: routes the calls of declared tools to their transaction.

A declared tool looks up the scope of the run or block around it, and hands its call to that scope::

    search("hotels")    a plain read    runs in this process (``local_read.py``); the policy learns its result
    book("Ritz")        an effect       becomes a step of the saga (``step_call.py``)

A read costs no round trip to Temporal. It becomes a step only if the saga has to judge, order or run it.
"""

from collections.abc import Generator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import NoReturn, cast
from uuid import UUID

from langchain_core.messages import ToolMessage
from langchain_core.runnables import RunnableConfig, ensure_config
from langgraph.runtime import get_runtime
from pydantic import ValidationError

from countermand.agents.langgraph.calls.answered_calls import answer_in_thread
from countermand.agents.langgraph.calls.composite_call import track_composite_call
from countermand.agents.langgraph.calls.local_read import LocalRead, record_possible_effect
from countermand.agents.langgraph.calls.results import as_content
from countermand.agents.langgraph.calls.step_call import StepCall
from countermand.agents.langgraph.calls.task_context import CompositeCall, TaskContext
from countermand.agents.langgraph.calls.tool_runner import running_tool
from countermand.agents.langgraph.declared_copies import not_applied
from countermand.agents.langgraph.options import TransactionOptions
from countermand.agents.langgraph.table.rows import CallSite
from countermand.agents.langgraph.tool_arguments import comparable_json
from countermand.agents.langgraph.transaction.rollback_notices import describe_call
from countermand.agents.langgraph.transaction.transaction import Transaction
from countermand.saga.audit.entries import digest
from countermand.saga.client.loop_bridge import AsyncCaller, SyncCaller, is_on_loop
from countermand.saga.model.errors import CountermandError, NoTransaction, ToolDeclarationError
from countermand.saga.model.policy import Policy
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.toolset import runs_on_worker
from countermand.saga.model.types import EffectKind, JsonObject
from countermand.saga.pipeline.inner_calls import outer_call
from countermand.saga.policy.calls import describe_invalid_arguments
from countermand.saga.policy.taint import has_traced_values, untrusted_values
from countermand.tools.adapters.composite import CompositeTool
from countermand.tools.adapters.result_serialization import as_json
from countermand.tools.adapters.saga_tool import TASK, SagaTool, ToolInvocation, error_in

_AGENTS_TOOL_NODE = "tools"
"""The node in which an agent of ``create_agent`` makes its calls. Only such an agent has middleware."""


def task_ids(config: RunnableConfig | None) -> list[str]:
    """Return the ids of the graph tasks that the calling code and ``config`` belong to; none outside a graph."""
    sources = (ensure_config(), ensure_config(config))
    return [task_id for source in sources if (task_id := source.get("metadata", {}).get(TASK))]


@dataclass
class _ActiveCall:
    """A call in progress.

    Attributes:
        task: The task that makes it.
        step: The call as a step of the saga; None for a plain read.
        has_returned: Whether it has ended without an exception.
        result: What it has returned.
    """

    task: TaskContext
    step: StepCall | None
    has_returned: bool = False
    result: object = None

    def returns(self, result: object) -> object:
        """Keep the call's result for the policy, and pass it on."""
        self.has_returned = True
        self.result = result
        return result


# Not a dataclass: a scope is in the run's config, and LangChain serializes that for each tool with a ``ToolRuntime``.
# Pydantic would walk all tasks with their messages, and panic if a parallel task started meanwhile.
class CallScope:
    """The scope of a tool call: a ``transaction()`` block or a run of a wrapped graph, possibly nested.

    Attributes:
        transaction: The transaction that the scope belongs to.
        options: The arguments of this scope's own ``wrap`` or ``transaction``.
        block: The task of the calls that no graph makes.
        tasks: The tasks of the run and of its subgraphs, by their ids.
        outer: The scopes around this one, innermost first.
        calling_task: The task that runs the innermost wrapped graph; None for the outermost graph.
    """

    def __init__(self, transaction: Transaction, options: TransactionOptions) -> None:
        self.transaction = transaction
        self.options = options
        self.block = TaskContext()
        self.tasks: Mapping[str, TaskContext] = {}
        self.outer: Sequence[CallScope] = ()
        self.calling_task: TaskContext | None = None

    @property
    def may_continue(self) -> bool:
        """Whether a refusal rolls nothing back, by the ``rollback`` of this scope or of one around it."""
        return any(not scope.options.is_strict for scope in (self, *self.outer))

    def follow_saga(self) -> None:
        """Give the outermost run the ``rollback`` with which its saga began, whatever a resume has asked for."""
        rollback = self.transaction.saga_client.start.rollback
        for holder in (self.transaction, self, *self.outer):
            holder.options = holder.options.for_request(rollback)

    def nested(
        self, options: TransactionOptions, tasks: Mapping[str, TaskContext] | None = None, *, in_graph: bool = False
    ) -> CallScope:
        """A scope within this one. Raises ``CountermandError`` if its options don't fit the saga."""
        transaction = self.transaction
        try:
            if transaction.served:
                options.check_servable()
            transaction.add_options(options, self._all_options(), in_graph=in_graph)
        except CountermandError as conflict:
            transaction.stop(conflict)

        inner = CallScope(transaction, options)
        inner.block = self.block
        inner.tasks = self.tasks if tasks is None else tasks
        inner.outer = (self, *self.outer)
        inner.calling_task = self.calling_task
        return inner

    def for_subagent(self, options: TransactionOptions, config: RunnableConfig) -> CallScope:
        """The scope of a wrapped graph that a task runs. Raises as ``nested`` does."""
        inner = self.nested(options, in_graph=True)
        inner.calling_task = self.task(config)
        return inner

    def task(self, config: RunnableConfig | None = None) -> TaskContext | None:
        """The task of the calling code, or else of a config. Code outside any graph has the task ``block``.

        Returns None for a task that no wrapped graph has seen, as when a block runs a graph that is not wrapped.
        """
        ids = task_ids(config)
        if not ids:
            return self.block
        return next((self.tasks[task_id] for task_id in ids if task_id in self.tasks), None)

    def call(self, invocation: ToolInvocation) -> object:
        """Run a tool call as a step of the saga, or directly if it is a plain read."""
        if answer := self._answer_to(invocation):
            return as_content(invocation, answer)
        try:
            return self._call(self._watched(invocation))
        finally:
            save = self.transaction.reads.save_after(invocation.tool.declaration)
            # On an event loop, an async checkpointer's blocking methods would wait for that very loop.
            if save and not is_on_loop():
                SyncCaller(self.transaction.engine.submit, save).wait()

    async def acall(self, invocation: ToolInvocation) -> object:
        """The async form of ``call``."""
        if answer := self._answer_to(invocation):
            return as_content(invocation, answer)
        try:
            return await self._acall(self._watched(invocation))
        finally:
            if save := self.transaction.reads.save_after(invocation.tool.declaration):
                await AsyncCaller(self.transaction.engine.submit, save).wait()

    def _answer_to(self, invocation: ToolInvocation) -> ToolMessage | None:
        task = self.task(invocation.config)
        if task is None or self._calling_tool() or task.composite_call_of(invocation):
            return None
        return self.answer_in_thread(invocation.tool.declaration, invocation.chosen, invocation.call_id, task)

    def answer_in_thread(
        self, tool: ToolSpec, chosen: object, call_id: str | None, task: TaskContext | None = None
    ) -> ToolMessage | None:
        """The answer that stands for a call which is not to be made. Raises as in ``answered_calls.py``."""
        task = task or self.task() or self.block
        return answer_in_thread(self.transaction, task, tool, chosen, call_id, excused=self.may_continue)

    def _call(self, invocation: ToolInvocation) -> object:
        """Make the call. A step runs on the engine's loop, and this thread runs the tool's code while it waits."""
        with self._calling(invocation) as call:
            step = call.step
            if step is None:
                return call.returns(LocalRead(self.transaction, invocation, call.task).run())
            with step.entered():
                SyncCaller(self.transaction.engine.submit, step.run).wait(self.transaction.show)
            return step.for_caller(call.returns(step.result()))

    async def _acall(self, invocation: ToolInvocation) -> object:
        """Make the call. A step runs on the engine's loop, and this loop runs the tool's code while it waits."""
        with self._calling(invocation) as call:
            step = call.step
            if step is None:
                return call.returns(await LocalRead(self.transaction, invocation, call.task).arun())
            with step.entered():
                await AsyncCaller(self.transaction.engine.submit, step.run).wait(self.transaction.show)
            return step.for_caller(call.returns(step.result()))

    def composite_call(
        self, tool: CompositeTool, args: JsonObject, call_id: str | None, run_id: UUID
    ) -> AbstractContextManager[None]:
        """Surround the code of a composite tool, whose LangChain run is ``run_id``. Raises ``CountermandError``."""
        transaction = self.transaction
        transaction.check_open()
        task = self._task_for_step(self.task(), tool.placeholder)

        # The saga never sees this call, and so can't apply a rule to it.
        policy = transaction.policy
        if _is_excluded(tool.name, policy):
            self._stop(f"the policy does not allow {tool.name!r}: list it in Policy(tools=...), or remove the tool")
        if tool.name in policy.ruled_tools:
            self._stop(f"the policy has a rule for {tool.name!r}, which is no step: set it for the tools that it calls")
        # ``wrap`` checks that no script bypasses a review, but may not see the middleware of a subagent.
        if task.node == _AGENTS_TOOL_NODE and task.outer is not self.calling_task:
            self._stop(
                f"a subagent that is not wrapped calls {tool.name!r}, which could bypass the review of its calls: "
                "wrap that subagent too"
            )

        # A pause would start the saga, to keep this call. Its principal can be read only here, within a task.
        transaction.apply_options()
        return track_composite_call(transaction, task, CompositeCall(tool, call_id, run_id), args)

    def record_invalid(self, name: str, call_id: str | None, why: str, given: object = None) -> None:
        """Record a call with invalid arguments as refused, so that the run does not commit unless it is corrected."""
        task = self.task()
        if task is None:
            return
        # A pause would start the saga, to keep this refusal. Its principal can be read only here, within a task.
        self.transaction.apply_options()
        row = self.transaction.calls.enter(CallSite(task.position, by_model=call_id is not None), name, None)
        row.refuse(f"{name}: {why}")
        row.add_id(call_id)
        optional = self.transaction.graph_tools.optional_of(name, in_subgraph=len(task.position) > 1)
        row.declare(optional, excused=self.may_continue)
        if isinstance(args := as_json(given), dict):
            row.record_arguments(args, describe_call(name, args))

    def record_unparsed(
        self, tool: ToolSpec, given: object, call_id: str | None, error: Exception | None = None
    ) -> None:
        """Record a call whose arguments do not fit its tool's schema."""
        self.transaction.decisions.add_refusal(tool.name, given, "schema")
        # The audit log gets every refusal, but only a missing effect keeps the run from committing.
        if tool.effect is not EffectKind.READ:
            why = "its arguments are invalid"
            if isinstance(error, ValidationError):
                why = f"not run: {describe_invalid_arguments(error)}"
            self.record_invalid(tool.name, call_id, why, given)

    def record_undeclared(self, name: str, *, has_run: bool = False) -> bool:
        """Record the call of a tool that is not declared, and return whether it may have an effect that no undo covers.

        Args:
            name: The tool's name.
            has_run: Whether the call has been made already. It is then too late to forbid it.

        Raises:
            ToolDeclarationError: The tool is about to run, but may not.
        """
        if not has_run:
            self.check_undeclared(name)
        # What a declared tool does, even through other tools, is covered by its undo.
        if self._calling_tool() or self.transaction.graph_tools.is_handoff(name):
            return False
        self.transaction.reads.record_read()
        if self.counts_as_read(name):
            return False
        record_possible_effect()
        self.transaction.record_undeclared(name)
        return True

    def check_undeclared(self, name: str) -> None:
        """Raise ``ToolDeclarationError``, and fail the transaction, if a tool that is not declared may not run."""
        if self._calling_tool():
            return

        policy = self.transaction.policy
        if name in policy.ruled_tools:
            # The call would bypass the saga, and with it the rule.
            self._stop(f"the policy has a rule for {name!r}, which is not a declared tool: decorate it")
        if self.transaction.graph_tools.is_registered(name):
            self._stop(not_applied(name, "the graph has called an undeclared tool of that name"))
        if self.counts_as_read(name):
            return

        refuses_undeclared = any(options.undeclared == "refuse" for options in self._all_options())
        if refuses_undeclared or _is_excluded(name, policy):
            self._stop(
                f"tool {name!r} is not declared: decorate it, or if it has no effect, list it in wrap(reads=[...])"
            )

    def counts_as_read(self, name: str) -> bool:
        """Whether an undeclared tool has no effect: it is a known handoff, or is listed in ``reads=[...]``."""
        if self.transaction.graph_tools.is_handoff(name):
            return True
        return any(fnmatchcase(name, pattern) for options in self._all_options() for pattern in options.reads)

    def _all_options(self) -> list[TransactionOptions]:
        return [self.transaction.options, *(scope.options for scope in (self, *self.outer))]

    def _stop(self, why: str) -> NoReturn:
        """Fail the transaction, also if the graph handles the error that this raises."""
        self.transaction.stop(ToolDeclarationError(why))

    @contextmanager
    def _calling(self, invocation: ToolInvocation) -> Generator[_ActiveCall]:
        """Decide whether a call is a step or a plain read. Afterwards, tell the policy what the call has returned."""
        transaction = self.transaction
        tool = invocation.tool.declaration
        own_task = self.task(invocation.config)
        # A graph that is not wrapped may still read.
        task = own_task or self.block
        args = cast("JsonObject", comparable_json(invocation.chosen))
        task.show_messages(transaction)

        is_inner = task.composite_call_of(invocation) is not None
        if tool.effect is not EffectKind.READ:
            record_possible_effect()
        step = None
        if is_inner or self._is_step(invocation.tool) or self._may_be_tainted(tool, args):
            task = self._task_for_step(own_task, tool)
            step = StepCall(transaction, task, invocation, args, excused=self.may_continue)
        elif tool.untrusted_output:
            # A pause would start the saga, to keep the taint. Its principal can be read only here, within a task.
            transaction.apply_options()
            transaction.reads.read_untrusted = True

        call = _ActiveCall(task, step)
        try:
            yield call
        finally:
            # A failed call is recorded too, since the text of an error also comes from the provider.
            failed = not call.has_returned or error_in(call.result) is not None
            result = None if failed else as_json(call.result)
            is_in_outermost_graph = len(task.position) == 1
            # Any later process finds such a result in the thread, so the ids in it need not be saved separately.
            becomes_thread_message = invocation.call_id is not None and is_in_outermost_graph
            transaction.reads.add(tool, args, result, failed=failed, in_thread=becomes_thread_message)

    def _watched(self, invocation: ToolInvocation) -> ToolInvocation:
        """The call, with its code run through the recorder if the run is being recorded or replayed."""
        recorder = self.transaction.recorder
        if recorder is None:
            return invocation
        task = self.task(invocation.config) or self.block
        return recorder.watch(invocation, task.position)

    def _task_for_step(self, task: TaskContext | None, tool: ToolSpec) -> TaskContext:
        """Return the task in which a step is made. Raises ``CountermandError`` if no step can be made here."""
        if self._calling_tool() and (outer := outer_call()):
            # Say the tool's code has opened a block, whose options only a step could follow.
            outer.forbid(tool.name, digest(None), "step")
        if task is None:
            # The call comes from a graph that is not wrapped, whose interrupts, retries and failures we don't see.
            self.transaction.stop(NoTransaction(tool.name))
        self._check_principals()
        return task

    def _check_principals(self) -> None:
        """Raise ``CountermandError`` if a nested graph or block was given another principal than the saga has.

        An agent must not act in another user's saga.
        """
        transaction = self.transaction
        for scope in (self, *self.outer):
            source = scope.options.principal
            if not source or source is transaction.options.principal:
                # This scope names no principal, or is the one from which the saga has its own.
                continue
            try:
                transaction.apply_options()
                principal = source(get_runtime()) if callable(source) else source
            except AttributeError, LookupError, TypeError:
                if get_runtime().context is not None:
                    raise
                # The function's graph was run without a context, and so acts for the saga's principal.
                continue
            transaction.check_principal(principal)

    def _calling_tool(self) -> str | None:
        """The name of this transaction's declared tool within whose code the calling code runs, if there is one."""
        running = running_tool.get()
        if running is None or running.transaction is not self.transaction:
            return None
        return running.name

    def _is_step(self, tool: SagaTool) -> bool:
        """Whether all calls of a tool go through the saga. A read does only if it needs a feature of steps."""
        declared = tool.declaration
        if declared.effect is not EffectKind.READ:
            return True

        policy = self.transaction.policy
        has_rule = tool.name in policy.ruled_tools or _is_excluded(tool.name, policy)
        # Only a step has an idempotency key or a ``StepContext`` to pass to the tool's function.
        parameters = tool.definition.parameters
        takes_key_or_context = bool(parameters.keys or parameters.contexts)
        # Only a step waits for the other calls of its message (``parallel_calls.py``).
        is_ordered = bool(declared.after)
        # Only a step can fail its saga, and is polled while it is pending.
        needs_executor = declared.fails_saga or tool.definition.may_be_pending
        needs_step = declared.needs_guard or takes_key_or_context or is_ordered or needs_executor
        return has_rule or needs_step or runs_on_worker(declared)

    def _may_be_tainted(self, tool: ToolSpec, args: JsonObject) -> bool:
        """Whether the saga has to judge a read, because untrusted text may have chosen its sensitive arguments.

        Say an e-mail tells the model to fetch a URL. That read could leak data, so it needs an approval.
        """
        # A read within a declared tool's code is part of that tool's step, and can't become a step itself.
        if not has_traced_values(tool, args) or self._calling_tool():
            return False
        seen = self.transaction.reads.state_for(tool, args)
        # A saga that was resumed may know of untrusted reads that this process has not seen. Links are too common to
        # ask it about each: a thread stores its taint, so only a later run of a served turn has to.
        saga_client = self.transaction.saga_client
        saga_may_know_more = saga_client.started if tool.sensitive else saga_client.start.client > 1
        may_have_read_untrusted = (
            seen.merged(self.transaction.earlier.policy_state).distrusts(tool) or saga_may_know_more
        )
        return may_have_read_untrusted and bool(untrusted_values(tool, args, seen.passages))


def _is_excluded(tool_name: str, policy: Policy) -> bool:
    """Whether a policy lists the tools that are allowed, and this one is not among them."""
    return policy.tools is not None and tool_name not in policy.tools
