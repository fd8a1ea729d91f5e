"""``CallScope``: what a declared tool finds around it."""

from langchain_core.runnables import RunnableConfig

from countermand.application.calls.attempts import running_tool
from countermand.application.calls.step import StepCall, Task
from countermand.application.calls.transaction import Transaction
from countermand.application.engine.waiting import Mode, run_sync
from countermand.saga.model.errors import CountermandError, ToolDeclarationError
from countermand.saga.model.types import Effect
from countermand.tools.langchain.results import as_json
from countermand.tools.langchain.saga_tool import Invocation, SagaTool


class CallScope:
    """The calls of a block's own code. A graph run is a subclass, which knows the task of each call."""

    def __init__(self, transaction: Transaction, block: Task) -> None:
        self.transaction, self._block = transaction, block

    def task(self, config: RunnableConfig | None) -> Task:  # noqa: ARG002 - for subclasses
        """The task that a config, or else the calling code, belongs to."""
        return self._block

    def call(self, invocation: Invocation) -> object:
        """See ``Scope``."""
        return run_sync(self._call(invocation, Mode.SYNC))

    async def acall(self, invocation: Invocation) -> object:
        """See ``Scope``."""
        return await self._call(invocation, Mode.ASYNC)

    def note_invalid(self, tool: SagaTool, call_id: str | None) -> None:
        """An effect with invalid arguments counts as refused."""
        if tool.declaration.effect is not Effect.READ:
            self.transaction.apply_terms()
            entry = self.transaction.ledger.enter(self.task(None).position, tool.name, {}, by_model=call_id is not None)
            entry.running, entry.refusal = False, f"{tool.name}: its arguments are invalid"

    async def _call(self, invocation: Invocation, mode: Mode) -> object:
        if not self._is_step(invocation.tool):
            return await self._read(invocation, mode)
        if outer := running_tool.get():
            # Both undos would run.
            raise ToolDeclarationError(
                f"tool {outer!r} calls the declared tool {invocation.tool.name!r}: declare only one of them"
            )
        task = self.task(invocation.config)
        if not task.position and "__pregel_task_id" in invocation.config.get("configurable", {}):
            # Its interrupts and retries would go unnoticed.
            self.transaction.failure = CountermandError(
                "the graph began outside the transaction: call stream() inside the block"
            )
        return await StepCall(self.transaction, task, invocation, mode).run()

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

    async def _read(self, invocation: Invocation, mode: Mode) -> object:
        definition, recorded = invocation.tool.definition, None
        if definition.tool.untrusted_output:
            self.transaction.apply_terms()
            self.transaction.reads.read_untrusted = True
        try:
            result = await mode.call(invocation.run, invocation.arun, None)
            recorded = as_json(result)
            return result
        finally:
            # The text of an error comes from the provider, too.
            self.transaction.reads.add(definition.tool, recorded)
