"""``run_plan_script``: runs a model's script in the caller's process, and makes the tool calls at which it stops."""

import asyncio
from collections.abc import Generator, Mapping
from contextlib import contextmanager

from langchain_core.messages import ToolCall
from langchain_core.tools import BaseTool, StructuredTool
from pydantic import BaseModel, Field, ValidationError

from countermand._imports import needs_extra
from countermand.saga.model.errors import SagaFailed, ToolDeclarationError, ToolRefused
from countermand.saga.model.exception_formatting import as_one_line
from countermand.saga.model.masking import masked_for_log
from countermand.saga.model.reports import CauseKind, RollbackCause
from countermand.saga.model.types import JsonObject
from countermand.tools.adapters.composite import CompositeTool
from countermand.tools.adapters.internals import injected_names, without_injected
from countermand.tools.adapters.result_serialization import as_json
from countermand.tools.adapters.saga_tool import SagaTool, current_scope
from countermand.tools.scripts.progress import (
    MAX_CALLS,
    RUN_PLAN_SCRIPT,
    CompletedScriptCall,
    ScriptProgress,
    ScriptToolCall,
)

_DESCRIPTION = """Run a Python script that calls your tools, as steps of this transaction.

If it fails, the whole transaction fails. Use it for many calls that depend on each other; don't call other tools in \
the same message.

It can call: {names}."""


class _ScriptArguments(BaseModel):
    script: str = Field(
        min_length=1,
        max_length=20_000,
        description=(
            "Python. Your tools are functions: call them with keyword arguments, and they return their results as "
            "JSON values. A refused call raises RuntimeError. The last line's value is the script's result. "
            "Its clock and its random numbers are fixed, so get dates and ids from your tools."
        ),
    )


def plan_script_tool(*tools: SagaTool) -> BaseTool:
    """Return the tool ``run_plan_script``, with which a model makes many calls by one Python script.

    Each call of the script is a step of the run's saga. If the script fails, the run fails.

    Args:
        tools: The declared tools that a script may call. It can't call one that has an injected argument.

    Raises:
        ToolDeclarationError: There is no tool, or one is not declared.

    Example::

        agent = sagas.wrap(create_agent(model, [book_flight, plan_script_tool(book_flight)]))
    """
    if not tools or not all(hasattr(tool, "definition") for tool in tools):
        raise ToolDeclarationError("pass the tools that a script may call, each declared, as with @read_only")
    # A script must get invalid arguments as a refusal, and not as a text that it would take for the result.
    by_name = {tool.name: tool.model_copy(update={"handle_validation_error": False}) for tool in tools}

    def run(script: str) -> JsonObject:
        execution = _ScriptExecution(script, by_name)
        while call := execution.next_call():
            with execution.passing_on_refusal(call):
                execution.record_result(call, execution.tool_for(call).invoke(_as_input(call)))
        return execution.result()

    async def arun(script: str) -> JsonObject:
        execution = _ScriptExecution(script, by_name)
        while call := await asyncio.to_thread(execution.next_call):
            with execution.passing_on_refusal(call):
                execution.record_result(call, await execution.tool_for(call).ainvoke(_as_input(call)))
        return execution.result()

    description = _DESCRIPTION.format(names=", ".join(by_name))
    tool = StructuredTool.from_function(run, arun, RUN_PLAN_SCRIPT, description, args_schema=_ScriptArguments)
    return CompositeTool.from_tool(tool, tools)


class _ScriptExecution:
    """One execution of a script, with the results of its calls so far."""

    def __init__(self, script: str, tools: Mapping[str, SagaTool]) -> None:
        self._script = script
        self._tools = tools
        self._answered: list[CompletedScriptCall] = []
        self._progress = ScriptProgress()

    def next_call(self) -> ScriptToolCall | None:
        """Run the script up to its next call; None if it has ended. Raises ``SagaFailed`` if it fails."""
        with needs_extra("scripts", RUN_PLAN_SCRIPT):
            from countermand.tools.scripts.interpreter import run_to_next_call  # noqa: PLC0415

        self._progress = run_to_next_call(self._script, self._answered)
        if self._progress.error:
            raise _failure(self._progress.error)
        if self._progress.call and len(self._answered) >= MAX_CALLS:
            raise _failure(f"it makes more than {MAX_CALLS} calls")
        return self._progress.call

    def tool_for(self, call: ScriptToolCall) -> SagaTool:
        """Return the tool of a call. Raises ``ToolRefused`` if a script may not make that call."""
        tool = self._tools.get(call.tool)
        if tool is None:
            raise ToolRefused(f"a script can't call {call.tool}")

        # An injected argument, such as the user's id, is one that a model must not choose.
        of_step = tool.definition.parameters
        expected = injected_names(tool) - of_step.keys - of_step.contexts
        passed = call.args.keys() - without_injected(tool, call.args).keys()
        if injected := expected | passed:
            if scope := current_scope():
                scope.record_unparsed(tool.declaration, call.args, None)
            raise ToolRefused(f"a script can't pass the injected argument {min(injected)!r}: call {tool.name} directly")
        return tool

    def record_result(self, call: ScriptToolCall, result: object) -> None:
        """Give the script the result of its call."""
        self._answered.append(CompletedScriptCall(call=call, result=as_json(result)))

    @contextmanager
    def passing_on_refusal(self, call: ScriptToolCall) -> Generator[None]:
        """Give the script the refusal of its call. It can't catch anything else, such as an interrupt."""
        try:
            yield
        except ToolRefused as refusal:
            self._answered.append(CompletedScriptCall(call=call, refusal=str(refusal) or f"{call.tool} was refused"))
        except ValidationError as error:
            self._answered.append(CompletedScriptCall(call=call, refusal=f"invalid arguments: {as_one_line(error)}"))

    def result(self) -> JsonObject:
        """The value of the script's last line, and what it has printed."""
        return {"output": self._progress.output, "printed": self._progress.printed}


def _as_input(call: ScriptToolCall) -> ToolCall:
    """Wrap a call's arguments. LangChain would take bare ones with ``type="tool_call"`` for such a wrapper."""
    return ToolCall(type="tool_call", name=call.tool, args=call.args, id=None)


def _failure(reason: str) -> SagaFailed:
    return SagaFailed(RollbackCause(kind=CauseKind.ABORTED, message=masked_for_log(f"the script failed: {reason}")))
