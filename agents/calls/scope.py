"""``CallScope``: what a declared tool finds around it, and how its call becomes a step or a read."""

from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from typing import Any, Self

from langchain_core.runnables import RunnableConfig, ensure_config
from langgraph.runtime import get_runtime
from pydantic_core import to_jsonable_python

from countermand.agents.calls.caller import AsyncCaller, SyncCaller
from countermand.agents.calls.step import StepCall, Task, running_tool, show_in_stream
from countermand.agents.calls.transaction import Terms, Transaction
from countermand.saga.model.errors import NoTransaction, ToolDeclarationError
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import Effect, JsonObject
from countermand.saga.policy.simulated_values import is_simulated
from countermand.saga.policy.taint import untrusted_values
from countermand.tools.langchain.invocation import error_in
from countermand.tools.langchain.results import as_json
from countermand.tools.langchain.saga_tool import Invocation, SagaTool

TASK = "langgraph_checkpoint_ns"
"""The entry of a config's metadata that identifies a task of a graph."""


def task_ids(config: RunnableConfig | None) -> list[str]:
    """The graph's task that the calling code belongs to, and that of a config; empty outside a graph."""
    return [task for known in (ensure_config(), config or {}) if (task := (known.get("metadata") or {}).get(TASK))]


@dataclass(frozen=True, eq=False)
class CallScope:
    """A block or a run of a wrapped graph, which may be nested in others.

    Attributes:
        transaction: The transaction that it belongs to.
        terms: Its own arguments.
        block: The task of the calls that no graph makes.
        tasks: The tasks of the run and of its subgraphs, by their ids.
        outer: The scopes around it.
    """

    transaction: Transaction
    terms: Terms = field(default_factory=Terms)
    block: Task = field(default_factory=Task)
    tasks: Mapping[str, Task] = field(default_factory=dict[str, Task])
    outer: Sequence["CallScope"] = ()

    @property
    def may_continue(self) -> bool:
        """Whether the refusals within it are left to the agent."""
        return any(scope.terms.on_refusal == "continue" for scope in (self, *self.outer))

    def nested(self, terms: Terms, tasks: Mapping[str, Task] | None = None) -> Self:
        """A scope within this one. Raises ``CountermandError`` if its terms don't fit the saga."""
        self.transaction.join(terms)
        return replace(self, terms=terms, tasks=self.tasks if tasks is None else tasks, outer=(self, *self.outer))

    def task(self, config: RunnableConfig | None = None) -> Task | None:
        """The task of the calling code, or else of a config; None in a graph that is outside a wrapped one."""
        ids = task_ids(config)
        return next((self.tasks[id_] for id_ in ids if id_ in self.tasks), None) if ids else self.block

    def call(self, invocation: Invocation) -> object:
        """See ``Scope``."""
        invocation = self._watched(invocation)
        with self._calling(invocation) as (step, returned):
            if step is None:
                return returned(invocation.run(None))
            with step.entered():
                SyncCaller(self.transaction.engine.submit, step.run).wait(show_in_stream)
            return step.for_caller(returned(step.result()))

    async def acall(self, invocation: Invocation) -> object:
        """See ``Scope``."""
        invocation = self._watched(invocation)
        with self._calling(invocation) as (step, returned):
            if step is None:
                return returned(await invocation.arun(None))
            with step.entered():
                await AsyncCaller(self.transaction.engine.submit, step.run).wait(show_in_stream)
            return step.for_caller(returned(step.result()))

    def note_invalid(self, name: str, call_id: str | None) -> None:
        """See ``Scope``. The call counts as refused."""
        if (task := self.task()) is not None:
            self.transaction.apply_terms()
            entry = self.transaction.ledger.enter(task.position, name, None, by_model=call_id is not None)
            entry.running, entry.refusal = False, f"{name}: its arguments are invalid"
            entry.call_id, entry.excused = call_id, self.may_continue

    def note_undeclared(self, name: str, *, has_run: bool = False) -> bool:
        """Note a tool that is no step, and return whether it may have an effect that no undo covers.

        Raises:
            ToolDeclarationError: It is about to run, but may not.
        """
        terms = [self.transaction.terms, *(scope.terms for scope in (self, *self.outer))]
        # What a declared tool does is covered by its undo.
        if self._calling_tool() or any(fnmatchcase(name, read) for each in terms for read in each.reads):
            return False
        if not has_run and any(each.undeclared == "refuse" or each.dry_run for each in terms):
            error = ToolDeclarationError(
                f"tool {name!r} is not declared: decorate it, or if it has no effect, list it in wrap(reads=[...])"
            )
            self.transaction.fail(error)
            raise error
        self.transaction.ledger.undeclared.add(name)
        return True

    @contextmanager
    def _calling(self, invocation: Invocation) -> Generator[tuple[StepCall | None, Callable[[Any], object]]]:
        """Yields the call's step, unless it is a plain read, and a function that notes and returns its result."""
        transaction, tool, task = self.transaction, invocation.tool.declaration, self.task(invocation.config)
        args: JsonObject = to_jsonable_python(invocation.chosen, fallback=str, bytes_mode="base64")
        results: list[object] = []
        step = None
        (task or self.block).show_messages(transaction)
        planned = transaction.terms.dry_run and is_simulated(args)
        if planned or self._is_step(invocation.tool) or self._may_be_tainted(tool, args):
            step = StepCall(transaction, self._checked(task, tool), invocation, args, excused=self.may_continue)
        elif tool.untrusted_output:
            transaction.apply_terms()
            transaction.reads.read_untrusted = True
        try:
            yield step, lambda result: results.append(result) or result
        finally:
            # The text of an error comes from the provider, too.
            failed = not results or error_in(results[0]) is not None
            transaction.reads.add(tool, args, None if failed else as_json(results[0]), failed=failed)

    def _watched(self, invocation: Invocation) -> Invocation:
        recorder = self.transaction.recorder
        return (
            recorder.watch(invocation, (self.task(invocation.config) or self.block).position)
            if recorder
            else invocation
        )

    def _checked(self, task: Task | None, tool: AnyTool) -> Task:
        """The task of a step. Raises ``CountermandError`` if the step can't be made here."""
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
        for own in (scope.terms.principal for scope in (self, *self.outer)):
            # An agent must not act in another user's saga. Without a context of its own, it acts for the saga's.
            if own and own is not transaction.terms.principal:
                with suppress(AttributeError, LookupError, TypeError):
                    transaction.apply_terms()
                    transaction.check_principal(own(get_runtime()) if callable(own) else own)
        return task

    def _calling_tool(self) -> str | None:
        transaction, name = running_tool.get() or (None, None)
        return name if transaction is self.transaction else None

    def _is_step(self, tool: SagaTool) -> bool:
        """A read is one only if a rule applies to it, or if it takes a step's key."""
        policy, declared = self.transaction.terms.policy, tool.declaration
        ruled = policy is not None and (
            tool.name in policy.ruled_tools or (policy.tools is not None and tool.name not in policy.tools)
        )
        parameters = tool.definition.parameters
        guarded = declared.approval == "always" or any(declared.argument_ids.values())
        needs_step = tool.definition.on_worker or bool(parameters.keys | parameters.contexts)
        return declared.effect is not Effect.READ or ruled or guarded or needs_step

    def _may_be_tainted(self, tool: AnyTool, args: JsonObject) -> bool:
        """Whether the guard has to judge a read. A saga that was resumed knows of reads that this process does not."""
        if tool.sensitive is None or self._calling_tool():
            return False
        seen = self.transaction.reads.state_for(tool, args)
        return (seen.tainted or self.transaction.remote.started) and bool(untrusted_values(tool, args, seen.passages))
