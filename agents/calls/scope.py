"""``CallScope``: what a declared tool finds around it, and how its call becomes a step or a read."""

from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from typing import Any, NoReturn, Self

from langchain_core.runnables import RunnableConfig, ensure_config
from langgraph.runtime import get_runtime
from pydantic_core import to_jsonable_python

from countermand.agents.calls.caller import AsyncCaller, SyncCaller, Work, is_on_loop
from countermand.agents.calls.step import StepCall
from countermand.agents.calls.task import Task
from countermand.agents.calls.tool_code import running_tool
from countermand.agents.calls.transaction import Transaction, TransactionOptions
from countermand.saga.model.errors import NoTransaction, ToolDeclarationError
from countermand.saga.model.policy import Policy
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import Effect, JsonObject
from countermand.saga.policy.calls import is_simulated
from countermand.saga.policy.taint import untrusted_values
from countermand.tools.langchain.results import as_json
from countermand.tools.langchain.saga_tool import Invocation, SagaTool, error_in

TASK = "langgraph_checkpoint_ns"
"""The entry of a config's metadata that identifies a task of a graph."""


def task_ids(config: RunnableConfig | None) -> list[str]:
    """Return the ids of the graph tasks that the calling code and ``config`` belong to; none outside a graph."""
    return [task for known in (ensure_config(), config or {}) if (task := (known.get("metadata") or {}).get(TASK))]


@dataclass(frozen=True, eq=False)
class CallScope:
    """The surroundings of a tool call: a ``transaction()`` block or a run of a wrapped graph, possibly nested.

    Attributes:
        transaction: The transaction that it belongs to.
        options: Its own arguments.
        block: The task of the calls that no graph makes.
        tasks: The tasks of the run and of its subgraphs, by their ids.
        outer: The scopes around it.
    """

    transaction: Transaction
    options: TransactionOptions = field(default_factory=TransactionOptions)
    block: Task = field(default_factory=Task)
    tasks: Mapping[str, Task] = field(default_factory=dict[str, Task])
    outer: Sequence["CallScope"] = ()

    @property
    def may_continue(self) -> bool:
        """Whether a refusal rolls nothing back, by the ``rollback`` of this scope or of one around it."""
        return any(not scope.options.is_strict for scope in (self, *self.outer))

    def nested(self, options: TransactionOptions, tasks: Mapping[str, Task] | None = None) -> Self:
        """A scope within this one. Raises ``CountermandError`` if its options don't fit the saga."""
        self.transaction.join(options)
        return replace(self, options=options, tasks=self.tasks if tasks is None else tasks, outer=(self, *self.outer))

    def task(self, config: RunnableConfig | None = None) -> Task | None:
        """The task of the calling code, or else of a config; None in a graph that is outside a wrapped one."""
        ids = task_ids(config)
        return next((self.tasks[id_] for id_ in ids if id_ in self.tasks), None) if ids else self.block

    def call(self, invocation: Invocation) -> object:
        """Run a tool call as a step of the saga, or directly if it is a plain read."""
        try:
            return self._call(self._watched(invocation))
        finally:
            # On an event loop, an async checkpointer's blocking methods would wait for that very loop.
            if (save := self._save_after(invocation)) and not is_on_loop():
                SyncCaller(self.transaction.engine.submit, save).wait()

    async def acall(self, invocation: Invocation) -> object:
        """The async form of ``call``."""
        try:
            return await self._acall(self._watched(invocation))
        finally:
            if save := self._save_after(invocation):
                await AsyncCaller(self.transaction.engine.submit, save).wait()

    def _call(self, invocation: Invocation) -> object:
        with self._calling(invocation) as (step, returned):
            if step is None:
                return returned(invocation.run(None))
            with step.entered():
                SyncCaller(self.transaction.engine.submit, step.run).wait(self.transaction.show)
            return step.for_caller(returned(step.result()))

    async def _acall(self, invocation: Invocation) -> object:
        with self._calling(invocation) as (step, returned):
            if step is None:
                return returned(await invocation.arun(None))
            with step.entered():
                await AsyncCaller(self.transaction.engine.submit, step.run).wait(self.transaction.show)
            return step.for_caller(returned(step.result()))

    def _save_after(self, invocation: Invocation) -> Work[None] | None:
        """Return how to store what the policy has learned from a call, if that must precede the next checkpoint.

        After a crash, the graph would otherwise continue with a result that the policy knows nothing of.
        """
        if self.transaction.reads.has_unsaved_ids or invocation.tool.declaration.trust.untrusted_output:
            return self.transaction.save_reads
        return None

    def note_invalid(self, name: str, call_id: str | None, why: str) -> None:
        """Record a call with invalid arguments, which counts as refused."""
        if (task := self.task()) is not None:
            self.transaction.apply_options()
            entry = self.transaction.memo.enter(task.position, name, None, by_model=call_id is not None)
            entry.refuse(f"{name}: {why}")
            entry.add_id(call_id)
            entry.excused = self.may_continue

    def note_unparsed(self, tool: AnyTool, given: object, call_id: str | None) -> None:
        """Record a call whose arguments do not fit its tool's schema."""
        self.transaction.decisions.add_refusal(tool.name, given, "schema")
        if tool.effect is not Effect.READ:
            self.note_invalid(tool.name, call_id, "its arguments are invalid")

    def note_undeclared(self, name: str, *, has_run: bool = False) -> bool:
        """Note a tool that is no step, and return whether it may have an effect that no undo covers.

        Raises:
            ToolDeclarationError: It is about to run, but may not.
        """
        options = [self.transaction.options, *(scope.options for scope in (self, *self.outer))]
        # What a declared tool does is covered by its undo.
        if self._calling_tool():
            return False
        policy = self.transaction.options.policy or Policy()
        if not has_run and name in policy.ruled_tools:
            self._stop(f"the policy has a rule for {name!r}, which is not a declared tool: decorate it")
        if any(fnmatchcase(name, read) for each in options for read in each.reads):
            return False
        is_excluded = policy.tools is not None and name not in policy.tools
        if not has_run and (is_excluded or any(each.undeclared == "refuse" or each.dry_run for each in options)):
            self._stop(
                f"tool {name!r} is not declared: decorate it, or if it has no effect, list it in wrap(reads=[...])"
            )
        self.transaction.memo.undeclared.add(name)
        return True

    def _stop(self, why: str) -> NoReturn:
        """Fail the transaction, also if the graph handles the error that this raises."""
        self.transaction.fail(error := ToolDeclarationError(why))
        raise error

    @contextmanager
    def _calling(self, invocation: Invocation) -> Generator[tuple[StepCall | None, Callable[[Any], object]]]:
        """Yields the call's step, unless it is a plain read, and a function that notes and returns its result."""
        transaction, tool, task = self.transaction, invocation.tool.declaration, self.task(invocation.config)
        args: JsonObject = to_jsonable_python(invocation.chosen, fallback=str, bytes_mode="base64")
        results: list[object] = []
        step = None
        (task or self.block).show_messages(transaction)
        planned = transaction.options.dry_run and is_simulated(args)
        if planned or self._is_step(invocation.tool) or self._may_be_tainted(tool, args):
            step = StepCall(transaction, self._checked(task, tool), invocation, args, excused=self.may_continue)
        elif tool.trust.untrusted_output:
            transaction.apply_options()
            transaction.reads.read_untrusted = True
        try:
            yield step, lambda result: results.append(result) or result
        finally:
            # The text of an error comes from the provider, too.
            failed = not results or error_in(results[0]) is not None
            result = None if failed else as_json(results[0])
            in_thread = invocation.call_id is not None and task is not None and len(task.position) == 1
            transaction.reads.add(tool, args, result, failed=failed, in_thread=in_thread)

    def _watched(self, invocation: Invocation) -> Invocation:
        recorder = self.transaction.recorder
        return (
            recorder.watch(invocation, (self.task(invocation.config) or self.block).position)
            if recorder
            else invocation
        )

    def _checked(self, task: Task | None, tool: AnyTool) -> Task:
        """Return the task in which a step is made. Raises ``CountermandError`` if no step can be made here."""
        transaction = self.transaction
        if outer := self._calling_tool():
            # Both undos would run.
            raise ToolDeclarationError(
                f"tool {outer!r} calls the declared tool {tool.name!r}: declare only one of them"
            )
        if task is None:
            # The graph's interrupts, retries and failures would go unnoticed.
            transaction.fail(error := NoTransaction(tool.name))
            raise error
        for own in (scope.options.principal for scope in (self, *self.outer)):
            # An agent must not act in another user's saga. Without a context of its own, it acts for the saga's.
            if own and own is not transaction.options.principal:
                with suppress(AttributeError, LookupError, TypeError):
                    transaction.apply_options()
                    transaction.check_principal(own(get_runtime()) if callable(own) else own)
        return task

    def _calling_tool(self) -> str | None:
        transaction, name = running_tool.get() or (None, None)
        return name if transaction is self.transaction else None

    def _is_step(self, tool: SagaTool) -> bool:
        """Whether the tool's calls go through the saga. A read does only if a rule applies, or if it takes a key."""
        policy, declared = self.transaction.options.policy, tool.declaration
        ruled = policy is not None and (
            tool.name in policy.ruled_tools or (policy.tools is not None and tool.name not in policy.tools)
        )
        parameters = tool.definition.parameters
        guarded = declared.approval == "always" or any(declared.trust.argument_ids.values())
        needs_step = tool.definition.on_worker or bool(parameters.keys | parameters.contexts)
        is_ordered = bool(declared.execution.after) or not declared.execution.parallel
        return declared.effect is not Effect.READ or ruled or guarded or needs_step or is_ordered

    def _may_be_tainted(self, tool: AnyTool, args: JsonObject) -> bool:
        """Whether the guard has to judge a read. A saga that was resumed knows of reads that this process does not."""
        if tool.trust.sensitive is None or self._calling_tool():
            return False
        seen = self.transaction.reads.state_for(tool, args)
        return (seen.tainted or self.transaction.remote.started) and bool(untrusted_values(tool, args, seen.passages))
