"""Countermand's own tools for any graph: to end, abort or rewind its saga, and to run a model's scripts."""

import uuid
from dataclasses import replace
from datetime import datetime
from typing import Annotated, Any, NotRequired, cast

from langchain.agents.middleware.types import AgentMiddleware, AgentState, OmitFromInput
from langchain_core.messages import AIMessage, BaseMessage, RemoveMessage, ToolMessage
from langchain_core.runnables import RunnableConfig
from langchain_core.tools import ToolException, tool
from langgraph.graph.message import REMOVE_ALL_MESSAGES
from langgraph.runtime import Runtime
from typing_extensions import override

from countermand.agents.calls.caller import SyncCaller
from countermand.agents.calls.langgraph_internals import Graph
from countermand.agents.calls.memo import Entry
from countermand.agents.calls.notices import describe_call
from countermand.agents.calls.scope import CallScope
from countermand.agents.calls.step import agent_in
from countermand.agents.calls.transaction import Transaction
from countermand.saga.driven.messages import CallRequest, UndoDetails
from countermand.saga.history.runs import all_steps
from countermand.saga.model.errors import CountermandError, NoTransaction, ToolDeclarationError, ToolRefused
from countermand.saga.model.masking import masked
from countermand.saga.model.reports import Compensation
from countermand.saga.model.types import Effect
from countermand.tools.builtin import plan_script, toolset
from countermand.tools.builtin import run_script as sandboxed
from countermand.tools.declaration import Declaration
from countermand.tools.langchain.declaring import declare_typed
from countermand.tools.langchain.saga_tool import DECLARED, SagaTool, current_scope

run_script: SagaTool = declare_typed(sandboxed.run_script)
revoke_transaction: SagaTool = declare_typed(toolset.revoke_transaction)


# The tool by which a graph goes back within its saga.


@tool
def undo_to(config: RunnableConfig, step_no: int | None = None) -> str:
    """Undo the steps after step_no, the last one to keep (0 keeps none), and continue in the same transaction.

    Without step_no it undoes nothing, and lists the steps with their numbers. Call no other tool in the same message.
    """
    scope = current_scope(config)
    if not isinstance(scope, CallScope) or scope.transaction.is_finished or (task := scope.task(config)) is None:
        raise NoTransaction(undo_to.name)
    transaction, agent = scope.transaction, agent_in(config.get("metadata") or {})
    transaction.check_open()
    if transaction.options.dry_run:
        raise ToolException("a dry run has no steps to undo")
    if step_no is not None and transaction.first is None:
        only_call = task.only_call == undo_to.name
        entry = transaction.memo.enter(
            task.position, undo_to.name, {"step_no": step_no}, by_model=False, only_call=only_call
        )
        try:
            SyncCaller(transaction.engine.submit, lambda _: _undo(transaction, entry, step_no, agent)).wait()
        except ToolRefused as refusal:
            raise ToolException(str(refusal)) from None
        except BaseException as error:
            # Nobody knows which steps are in effect now.
            transaction.fail(error)
            raise
        finally:
            entry.running, entry.superseded = False, True
    return SyncCaller(transaction.engine.submit, lambda _: _steps(transaction)).wait()


undo_to.metadata, undo_to.handle_tool_error = {DECLARED: Effect.READ.value}, True


async def _undo(transaction: Transaction, entry: Entry, step_no: int, agent: str | None) -> None:
    memo = transaction.memo
    before, beside = memo.around(entry)
    if entry.committed_in:
        if before:
            raise CountermandError(
                f"undo_to already ran in the committed saga {entry.committed_in}, and can't be repeated after other "
                "calls: send new input"
            )
        return
    if any(each.committed_in and not (each.released or each.superseded or each.undone_by) for each in memo.entries):
        raise ToolRefused(
            "calls of this run are final already, because their saga has committed: they can't be undone here, so "
            "continue with the task"
        )
    if not transaction.remote.started:
        return
    details = UndoDetails(
        identity=entry.identity,
        back_to=step_no,
        before=tuple(before),
        beside=tuple(beside),
        agent=agent,
    )
    args, shown = {"step_no": step_no}, details.model_dump(mode="json")
    with memo.sending() as notes:
        request = CallRequest(id=uuid.uuid4().hex, tool=entry.tool, args={**args}, details=shown, notes=notes)
        reply = await transaction.remote.ask("countermand.call", request, transaction.decisions)
    if reply.ended is not None:
        transaction.check_open()
    if reply.result is None:
        raise ToolRefused(reply.error)
    entry.done = True
    memo.note_undone(entry, cast("list[str]", reply.result["undone"]))
    await transaction.save()


async def _steps(transaction: Transaction) -> str:
    """The ledger for a model. Only the history has the arguments, by which it tells calls of one tool apart."""
    remote = transaction.remote
    if not remote.started or not (steps := (await remote.status()).steps):
        return "This transaction has no steps."
    recorded = await all_steps(await transaction.engine.client(), remote.id)
    calls = {step.call.step_no: describe_call(step.tool, step.args) for step in recorded}
    return "\n".join(
        f"{step.no}. {calls.get(step.no, step.tool)}: "
        + ((step.outcome or "not run yet") if step.compensation is Compensation.NONE else "undone")
        for step in steps
    )


# The built-in tools that run a model's scripts, as tools of any graph.


def plan_script_tool(*tools: SagaTool) -> SagaTool:
    """Return the tool ``run_plan_script``, with which a model makes many calls by one Python script.

    The script is planned without effects, approved once if one of its calls needs that, and undone if it fails. Its
    calls run on any process of the application, as queued calls do, so they get nothing that a graph injects.

    Args:
        tools: The declared tools that a script may call.

    Raises:
        ToolDeclarationError: There is no tool, or one is not declared.

    Example::

        agent = sagas.wrap(create_agent(model, [book_flight, plan_script_tool(book_flight)]))
    """
    if not tools or not all(hasattr(tool, "definition") for tool in tools):
        raise ToolDeclarationError("pass the tools that a script may call, each declared, as with @read_only")
    # A corrected script replaces one that has failed.
    script = declare_typed(plan_script.run_plan_script, Declaration(Effect.READ, {}, alternatives=["script"]))
    script.definition = replace(script.definition, script_tools=tuple(tool.definition for tool in tools))
    script.description += f"\n\nIt can call: {', '.join(tool.name for tool in tools)}."
    return script


# The middleware for sagas over several messages: the model says when one is complete.


def _transaction() -> Transaction:
    if not isinstance(scope := current_scope(), CallScope):
        raise NoTransaction(commit_transaction.name)
    return scope.transaction


def _save(transaction: Transaction) -> None:
    SyncCaller(transaction.engine.submit, lambda _: transaction.save()).wait()


@tool
def commit_transaction() -> str:
    """Make everything final that tools have changed, also in earlier messages. Call it once the user wants no more.

    Until then nothing is final, and everything is undone if the user stops replying: say so in your answers.
    """
    transaction = _transaction()
    transaction.apply_options()
    transaction.memo.decision.commit = True
    _save(transaction)
    if not transaction.memo.entries:
        return "Nothing is open. What was rolled back earlier stays undone: do it again if the user wants it."
    return "It commits when you have answered."


@tool
def abort_transaction(reason: str) -> str:
    """Undo everything that is not final yet, also from earlier messages."""
    transaction = _transaction()
    transaction.memo.decision.abort_reason = masked(reason) or "the agent aborted it"
    _save(transaction)
    if not transaction.memo.effects():
        return "Nothing is open. What was committed earlier stays in effect. Call no more tools."
    return "It is undone when you have answered. Call no more tools."


commit_transaction.metadata = abort_transaction.metadata = {DECLARED: Effect.READ.value}


class _OpenState(AgentState[Any]):
    open_until: NotRequired[Annotated[datetime | None, OmitFromInput]]


class KeepOpenMiddleware(AgentMiddleware[Any, Any, Any]):
    """Lets the model of an agent that is wrapped with ``keep_open`` decide when its saga ends.

    It adds the tools ``commit_transaction`` and ``abort_transaction``, which another graph can take from ``tools``. It
    also adds ``open_until`` to the agent's output: a time, or None if nothing waits.

    Example::

        agent = create_agent(model, [book_flight], middleware=[KeepOpenMiddleware()], checkpointer=InMemorySaver())
        agent = sagas.wrap(agent, keep_open=timedelta(minutes=15))
    """

    state_schema = _OpenState
    tools = (commit_transaction, abort_transaction)

    @override
    def before_model(self, state: Any, runtime: Runtime[Any]) -> dict[str, Any] | None:
        """Move the messages that came while a call was pending behind its answer, as model providers require."""
        ordered: list[BaseMessage] = []
        next_answer = 0
        for message in state["messages"]:
            if isinstance(message, ToolMessage) and next_answer:
                ordered.insert(next_answer, message)
                next_answer += 1
            else:
                ordered.append(message)
                next_answer = len(ordered) if isinstance(message, AIMessage) and message.tool_calls else next_answer
        return None if ordered == state["messages"] else {"messages": [RemoveMessage(REMOVE_ALL_MESSAGES), *ordered]}

    @override
    def after_agent(self, state: Any, runtime: Runtime[Any]) -> dict[str, Any]:
        return {"open_until": _transaction().next_deadline()}


def takes_while_pending(graph: Graph, given: object) -> bool:
    """Whether new input can join an interrupted run. It must not bypass a ``before_agent`` hook, such as a filter."""
    return (
        f"{KeepOpenMiddleware.__name__}.before_model" in graph.nodes
        and not any(node.endswith(".before_agent") for node in graph.nodes)
        and isinstance(given, dict)
        and given.keys() == {"messages"}
    )
