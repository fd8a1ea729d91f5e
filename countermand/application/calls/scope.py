"""``CallScope``: what a declared tool finds around it."""

from langchain_core.messages import ToolCall, ToolMessage
from langchain_core.runnables import RunnableConfig
from pydantic_core import to_jsonable_python

from countermand.application.calls.attempts import running_tool
from countermand.application.calls.step import StepCall, Task
from countermand.application.calls.transaction import Transaction
from countermand.application.engine.waiting import Mode, run_sync
from countermand.application.langgraph_internals import PregelTask
from countermand.saga.model.errors import CountermandError, ToolDeclarationError
from countermand.saga.model.masking import masked
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import Effect, JsonObject
from countermand.saga.policy.taint import untrusted_values
from countermand.tools.langchain.invocation import error_in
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
            self._refuse_invalid(tool.name, call_id)

    def note_blocked(self, tool: SagaTool, call: ToolCall, answer: ToolMessage) -> None:
        """So does one that other middleware has answered with an error, such as a limit or a reviewer's rejection."""
        if tool.declaration.effect is not Effect.READ:
            self.transaction.apply_terms()
            refusal = masked(f"{tool.name}: {answer.text:.200}")
            self.transaction.ledger.add_blocked(
                self.task(None).position,
                tool.name,
                to_jsonable_python(call["args"], fallback=str),
                call_id=answer.tool_call_id,
                refusal=refusal,
                excused=self.task(None).may_continue,
            )

    def _refuse_invalid(self, tool: str, call_id: str | None) -> None:
        self.transaction.apply_terms()
        task = self.task(None)
        entry = self.transaction.ledger.enter(task.position, tool, None, by_model=call_id is not None)
        entry.running, entry.refusal = False, f"{tool}: its arguments are invalid"
        entry.call_id, entry.excused = call_id, task.may_continue

    async def _call(self, invocation: Invocation, mode: Mode) -> object:
        tool, task, recorded = invocation.tool.declaration, self.task(invocation.config), None
        args: JsonObject = to_jsonable_python(invocation.chosen, fallback=str, bytes_mode="base64")
        task.show_messages(self.transaction)
        try:
            if self._is_step(invocation.tool) or self._may_be_tainted(tool, args):
                result = await self._step(task, invocation, mode)
            else:
                if tool.untrusted_output:
                    self.transaction.apply_terms()
                    self.transaction.reads.read_untrusted = True
                result = await mode.call(invocation.run, invocation.arun, None)
            recorded = as_json(result) if error_in(result) is None else None
            return result
        finally:
            # The text of an error comes from the provider, too.
            self.transaction.reads.add(tool, args, recorded)

    async def _step(self, task: Task, invocation: Invocation, mode: Mode) -> object:
        if outer := self._calling_tool():
            # Both undos would run.
            raise ToolDeclarationError(
                f"tool {outer!r} calls the declared tool {invocation.tool.name!r}: declare only one of them"
            )
        if not task.position and PregelTask.of(invocation.config.get("configurable", {})):
            # Its interrupts and retries would go unnoticed.
            self.transaction.failure = CountermandError(
                "the graph began outside the transaction: call stream() inside the block"
            )
        return await StepCall(self.transaction, task, invocation, mode).run()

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
        return (seen.tainted or self.transaction.started) and bool(untrusted_values(tool, args, seen.passages))
