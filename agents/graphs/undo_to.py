"""The tool by which a graph goes back within its saga."""

import uuid
from typing import cast

from langchain_core.runnables import RunnableConfig
from langchain_core.tools import ToolException, tool

from countermand.agents.calls.caller import SyncCaller
from countermand.agents.calls.details import agent_in
from countermand.agents.calls.ledger import Entry
from countermand.agents.calls.notices import describe_call
from countermand.agents.calls.scope import CallScope
from countermand.agents.calls.transaction import Transaction
from countermand.saga.driven.messages import CallRequest, UndoDetails
from countermand.saga.history.ledgers import all_steps
from countermand.saga.model.errors import CountermandError, NoTransaction, ToolRefused
from countermand.saga.model.reports import Compensation
from countermand.saga.model.types import Effect
from countermand.tools.langchain.saga_tool import DECLARED, current_scope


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
    if transaction.terms.dry_run:
        raise ToolException("a dry run has no steps to undo")
    if step_no is not None and transaction.first is None:
        only_call = task.only_call == undo_to.name
        entry = transaction.ledger.enter(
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
    ledger = transaction.ledger
    before, beside = ledger.around(entry)
    if entry.committed_in:
        if before:
            raise CountermandError(f"undo_to repeats that of saga {entry.committed_in}, but after other calls")
        return
    if any(each.committed_in and not (each.released or each.superseded or each.undone_by) for each in ledger.entries):
        raise ToolRefused("calls of this run are final already: there is no way back, only forward")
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
    with ledger.sending() as notes:
        request = CallRequest(id=uuid.uuid4().hex, tool=entry.tool, args={**args}, details=shown, notes=notes)
        reply = await transaction.remote.ask("countermand.call", request, transaction.decisions)
    if reply.ended is not None:
        transaction.check_open()
    if reply.result is None:
        raise ToolRefused(reply.error)
    entry.done = True
    ledger.note_undone(entry, cast("list[str]", reply.result["undone"]))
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
