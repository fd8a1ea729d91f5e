"""Decides the outcome of a transaction whose run or block has ended, and carries that decision out.

A run that returns has not always done its work, because a graph can swallow errors and refusals. So the saga commits
only if none of the following applies. With the default ``rollback="on_refusal"``::

    the run has raised an error, or was cancelled           roll back
    the run was interrupted                                 pause the saga, until another run resumes it
    the agent has aborted, or the ``check`` has failed      roll back
    the run's work is incomplete                            roll back
    a call is still refused                                 roll back, unless ``table/open_question.py`` asks first
    none of these                                           commit; with ``keep_open``, wait for the next message

A run can return with incomplete work: an agent has stopped early, a call is still
running, or the graph has lost track of an effect. With another ``rollback`` option, a refusal does not count, and
incomplete work ends the saga as ``kept``: its effects stay, but it has not committed.

The ``check`` is the user's function that tests the run's final state before the commit.

The coroutines run on the engine's loop.
"""

from dataclasses import replace

from countermand.agents.langgraph.table.call_table import CallTable
from countermand.agents.langgraph.table.refusals import replacements_in, unresolved_refusals
from countermand.agents.langgraph.table.rows import CallRow, RestChoice
from countermand.agents.langgraph.table.run_state import RunState
from countermand.agents.langgraph.transaction.keyed_requests import OriginalRequestOutcome
from countermand.agents.langgraph.transaction.rollback_notices import texts_of
from countermand.agents.langgraph.transaction.transaction import Transaction, TransactionFinished, logger
from countermand.agents.notices import untold_undos
from countermand.saga.client.loop_bridge import WaitingCaller
from countermand.saga.model.errors import CountermandError, SagaFailed, TemporalUnreachable, ToolRefused
from countermand.saga.model.exception_formatting import as_one_line
from countermand.saga.model.masking import masked_for_log
from countermand.saga.model.reports import CauseKind, RollbackCause, SagaReport, SagaState
from countermand.saga.pipeline.spans import mark_failed, mark_saga_state

KEEP_NODES = "keep a node, under its name, until the runs that wait for it have ended"

_STOPPED = RollbackCause(kind=CauseKind.CANCELLED, message="the run was stopped before its end")


async def finish(transaction: Transaction, error: BaseException | None, caller: WaitingCaller) -> TransactionFinished:
    """Commit, roll back or pause a transaction, after its run or block has ended with ``error``.

    Raises:
        CountermandError: The saga's outcome is not known.
    """
    transaction.caller_threads.add(caller)
    span = transaction.span
    try:
        finished = await _finish(transaction, error, caller)
    except BaseException as problem:
        mark_failed(span, type(problem).__name__)
        raise
    else:
        if finished.report is not None:
            mark_saga_state(span, finished.report)
        elif failure := error or finished.failure:
            mark_failed(span, type(failure).__name__)
        return finished
    finally:
        span.end()


async def _finish(transaction: Transaction, error: BaseException | None, caller: WaitingCaller) -> TransactionFinished:
    failure = error or transaction.state.failure
    # From here on, code that the run has left behind can start no further call.
    finished = transaction.finish(TransactionFinished(transaction.state.failure))

    if _is_left_to_next_run(transaction):
        return finished
    if transaction.request.original_outcome is not None:
        return transaction.finish(_outcome_of_repeat(transaction.request.original_outcome, failure))

    # A block may contain several graph runs. If one of them is still active, the block has ended too early to pause.
    was_interrupted = bool(transaction.run_state.graphs.paused) and not transaction.active_runs
    if was_interrupted and failure is None and transaction.saga_client.ended is None:
        return transaction.finish(await _pause(transaction))

    cause = _why_not_commit(transaction, failure)
    effects_stay = cause is None or cause.kept
    if effects_stay and (kept_open := await _keep_open(transaction)):
        return transaction.finish(kept_open)

    report = await _end_saga(transaction, cause, error, caller)
    finished = transaction.finish(await _describe_outcome(transaction, report, cause))
    await _inform_threads(transaction, replace(finished, failure=failure), caller)
    return finished


def _is_left_to_next_run(transaction: Transaction) -> bool:
    """Whether another run ends the saga: one that has taken it over, or the next run of a served turn."""
    if transaction.served is None:
        return transaction.saga_client.is_taken_over
    return transaction.served.is_lost or isinstance(transaction.state.failure, TemporalUnreachable)


def _outcome_of_repeat(first: OriginalRequestOutcome, failure: BaseException | None) -> TransactionFinished:
    """The outcome of a request whose idempotency key was used before. Such a request has no saga of its own to end."""
    failure = failure or first.error_if_partly_repeated()
    if failure:
        return TransactionFinished(failure)
    return TransactionFinished(None, first.report)


async def _pause(transaction: Transaction) -> TransactionFinished:
    """Leave the saga of an interrupted run open, for the run that will resume it."""
    saga_client = transaction.saga_client
    # A node that has timed out may have left a call running, and the caller's loop may close once we return.
    await saga_client.finish_calls(for_pause=True)
    await transaction.save(pause=True)
    report = await saga_client.status() if saga_client.started else None
    return TransactionFinished(None, report, paused=True)


async def _keep_open(transaction: Transaction) -> TransactionFinished | None:
    """Let the saga wait for its thread's next message, if ``keep_open`` applies. Returns None if it has to end now."""
    if transaction.saga_client.ended is not None:
        return None
    deadline = transaction.next_deadline()
    if deadline is None:
        return None
    report = await transaction.saga_client.status()
    if report.state is not SagaState.OPEN:
        # The saga has stopped without a request of ours, as when its lease has run out.
        return None
    # This message's reply tells of them, so a later reply must not.
    transaction.run_state.graphs.told_undos = untold_undos(report)
    await transaction.pause_for_message()
    return TransactionFinished(None, report, open_until=deadline)


# Ending the saga.


async def _end_saga(
    transaction: Transaction, cause: RollbackCause | None, error: BaseException | None, caller: WaitingCaller
) -> SagaReport | None:
    """Commit the saga, or stop it for a ``cause``. Returns its report; None if the run ends as one without a saga."""
    saga_client = transaction.saga_client
    run_state = transaction.run_state
    has_nothing_to_report = not (run_state.calls.rows or run_state.requested_outcome.failed_check)

    # An idempotency key starts the saga before any call. If the run then fails without having made a call, its caller
    # gets what it would have got without a key: no report.
    is_unused = False
    if cause is not None and transaction.request.key is not None and has_nothing_to_report:
        is_unused = True
        cause = cause.model_copy(update={"kind": CauseKind.NO_EFFECT})

    if saga_client.started and saga_client.ended is None:
        await _send_end(transaction, cause, error, caller)
    if saga_client.ended is not None:
        transaction.progress.show_undos(saga_client.ended.report, caller)
        return None if is_unused else saga_client.ended.report

    # Temporal has no report. If the caller gets an error anyway, it needs none, except to learn of a failed check,
    # or for the notice that replaces that error.
    failure = error or transaction.state.failure
    needs_notice = failure is not None and transaction.options.on_rollback == "return" and transaction.is_fault(failure)
    has_failed_check = error is None and bool(run_state.requested_outcome.failed_check)
    if failure is not None and not (needs_notice or has_failed_check):
        return None
    if saga_client.started:
        raise CountermandError(f"Temporal no longer has saga {saga_client.id}: check its effects by hand")
    if cause is None or has_nothing_to_report:
        return None

    # No call has reached Temporal, as when all had invalid arguments. The caller must still learn of the cause.
    cause = cause.model_copy(update={"undeclared": tuple(sorted(run_state.undeclared))})
    state = SagaState.PARTLY_COMPENSATED if run_state.undeclared else SagaState.COMPENSATED
    return SagaReport(id=saga_client.id, state=state, cause=cause)


async def _send_end(
    transaction: Transaction, cause: RollbackCause | None, error: BaseException | None, caller: WaitingCaller
) -> None:
    """Send the request that ends the saga, and wait for its outcome. ``error`` is what the run itself has raised."""
    saga_client = transaction.saga_client
    try:
        if transaction.run_state.has_unsent_undeclared or (cause and _needs_state_after_failure(transaction)):
            await transaction.save()
        async with transaction.decisions.sending() as decisions:
            calls = transaction.calls.rows
            ending = saga_client.end(cause, transaction.request.answer_with(calls), decisions, replacements_in(calls))
            await transaction.progress.show_during(ending, caller, is_delayed=lambda: cause is not None)
    except CountermandError as problem:
        if error is None or isinstance(error, Exception):
            # Raised in place of the run's own error, which would not say that effects may remain.
            raise problem from error or problem.__cause__
        # A cancellation or a Ctrl-C has to propagate as it is.
        error.add_note(str(problem))


def _needs_state_after_failure(transaction: Transaction) -> bool:
    """Whether a saga that does not commit needs the latest client state. If not, we save that round trip.

    If its effects stay, after a pivot or by the ``rollback`` option, a later run may resume it from that state.
    """
    has_pivot = any(row.is_pivot for row in transaction.calls.rows)
    return has_pivot or not transaction.options.is_strict


async def _describe_outcome(
    transaction: Transaction, report: SagaReport | None, cause: RollbackCause | None
) -> TransactionFinished:
    """Build the final state from the saga's report. ``cause`` is this process's reason not to commit."""
    failure = transaction.state.failure
    if report is None:
        return TransactionFinished(failure)

    if report.state is SagaState.COMMITTED:
        # After a failure, another run has committed the saga, with calls of its own.
        if failure is None:
            _log_missing_calls(transaction.calls, report.id)
        return TransactionFinished(failure, report)

    is_only_incomplete = False
    if report.state is SagaState.KEPT and cause is not None and cause.kept:
        # Something else may have stopped the saga just before our request arrived. Its cause is then not ours.
        is_only_incomplete = report.cause is not None and report.cause.message == cause.message
    texts = await texts_of(transaction, report)
    return TransactionFinished(failure, report, texts.notice, texts.details, is_only_incomplete)


def _log_missing_calls(calls: CallTable, saga_id: str) -> None:
    """Warn of the refusals with which a saga has committed. Nothing is missing if another call has replaced one."""
    for call in unresolved_refusals(calls.rows):
        if call.refusal:
            logger.warning(
                "saga %s committed without a call that was refused: %s. If a request needs all its calls, use "
                "rollback='on_refusal', and remove optional=True from that tool",
                saga_id,
                masked_for_log(call.refusal),
            )


async def _inform_threads(transaction: Transaction, finished: TransactionFinished, caller: WaitingCaller) -> None:
    """Add the outcome to the transaction's conversations. Otherwise a model would still say that the effects exist."""
    # This matters most after a cancellation, when the caller has left.
    caller.continues_after_leaving = True
    for thread in transaction.threads.observers.values():
        try:
            await thread.learn(finished, caller)
        except Exception as problem:  # noqa: BLE001 - its checkpointer may be closed by now
            logger.info(
                "the thread of saga %s learns of its end in its next run: %r", transaction.saga_client.id, problem
            )


# The reasons against a commit.


def _why_not_commit(transaction: Transaction, error: BaseException | None) -> RollbackCause | None:
    """Return the most serious reason against a commit, if there is any. For a ``kept`` cause, nothing is undone."""
    requested = transaction.run_state.requested_outcome
    is_cancelled = error is not None and not isinstance(error, Exception)
    if is_cancelled:
        return _STOPPED
    if requested.failed_check:
        # This comes before the error, which a check that raises has caused itself.
        return RollbackCause(kind=CauseKind.CHECK, message=requested.failed_check)
    if isinstance(error, Exception):
        return _cause_of(error)
    if requested.abort_reason:
        return RollbackCause(kind=CauseKind.ABORTED, message=requested.abort_reason)

    if incomplete := find_incomplete_work(transaction):
        is_kept = bool(transaction.calls.effects()) and not transaction.options.is_strict
        return incomplete.model_copy(update={"kept": is_kept})
    return _why_refused(transaction)


def _cause_of(error: Exception) -> RollbackCause:
    """Why a run that has raised this error is rolled back."""
    if isinstance(error, SagaFailed):
        return error.cause
    if isinstance(error, ToolRefused):
        # Without the error's class, this reads like a refusal that a graph has left unresolved.
        return RollbackCause(kind=CauseKind.ABORTED, message=masked_for_log(as_one_line(error)) or "a call was refused")
    return RollbackCause(kind=CauseKind.ERROR, message=masked_for_log(f"{type(error).__name__}: {as_one_line(error)}"))


def find_incomplete_work(transaction: Transaction) -> RollbackCause | None:
    """Return what is missing from the work of a run that has returned without an error."""
    calls = transaction.calls
    if transaction.active_runs or calls.is_midway():
        return _STOPPED
    if cause := why_unfinished(transaction.run_state):
        return cause
    if unclaimed := calls.unclaimed_effects():
        if unclaimed[0].was_unread:
            message = (
                f"a middleware or a handoff has dropped the result of {unclaimed[0].tool}, which was not called again"
            )
            advice = "list a handoff tool in wrap(reads=[...]), so that the model reads the other results first"
            return RollbackCause(kind=CauseKind.NOT_COMMITTED, message=message, advice=advice)
        message = f"the part of the run that called {unclaimed[0].tool} failed, or was repeated without that call"
        advice = _advice_on_unclaimed_effects(transaction.run_state)
        return RollbackCause(kind=CauseKind.NOT_COMMITTED, message=message, advice=advice)
    return None


def _advice_on_unclaimed_effects(run_state: RunState) -> str:
    """Suggest ``may_end_early`` if an agent has left the unclaimed effects: it has stopped early, and run again."""
    for stop in run_state.unfinished.continued:
        if any(stop.is_in_graph_of(row.position) for row in run_state.calls.unclaimed_effects()):
            return f"{stop.reason}; {stop.advice}"
    return ""


def why_unfinished(run_state: RunState) -> RollbackCause | None:
    """Return why the run was not seen to finish; None if no agent has stopped early, and no task still waits."""
    unfinished = run_state.unfinished
    if unfinished.stops:
        stop = unfinished.stops[0]
        return _cause_by_effects(run_state.calls, CauseKind.ABORTED, stop.reason, stop.advice)
    if unfinished.waiting:
        message = f"the run had stopped at {unfinished.waiting[0]}, and has ended without continuing there"
        advice = f"let GraphInterrupt pass through your own except clauses; {KEEP_NODES}"
        return _cause_by_effects(run_state.calls, CauseKind.NOT_COMMITTED, message, advice)
    return None


def _why_refused(transaction: Transaction) -> RollbackCause | None:
    """Return the first refusal that no later call has made up for, if refusals roll this transaction back."""
    calls = transaction.calls
    refused = calls.refused()
    if not refused or not transaction.options.is_strict:
        return None
    first = refused[0]
    message = first.refusal or f"{first.tool} was interrupted, and the run has ended without it"
    return _cause_by_effects(calls, CauseKind.REFUSED, message, _advice_on_refusal(calls, first))


def _advice_on_refusal(calls: CallTable, refused: CallRow) -> str:
    """Suggest the declaration with which the run would have committed although this call was refused.

    Say plain code was refused ``book(hotel="Ritz")``, and ``book(hotel="Plaza")`` then succeeded. The advice is to
    declare ``alternatives=['hotel']``.
    """
    if refused.digests.unnamed is not None:
        return f"if {refused.tool} stands for a tool without an effect, list it or a pattern in wrap(reads=[...])"
    if refused.rest is RestChoice.UNDO:
        return ""
    if refused.rest is RestChoice.OFFERED:
        return (
            f"{refused.tool} has optional='ask', which asks only in a run with a checkpointer and a thread_id, outside "
            "a block, a batch and approvals='inbox', and if no other refusal or all_or_none forbids a commit"
        )
    if_independent = (
        f"if a run may commit without {refused.tool}, declare it with optional=True; if all calls are independent, "
        'pass rollback="on_error"'
    )
    # These are the tool's successful calls that were made after the refusal.
    reactions = [row for row in calls.effects() if refused.identity in row.preceding.refused]
    had_valid_arguments = bool(refused.fingerprint)
    if not (reactions and had_valid_arguments):
        return if_independent
    fewest_differences = min((refused.differences(row) for row in reactions), key=len)
    names = sorted(fewest_differences)
    return f"if a later call of {refused.tool} may replace it, declare alternatives={names}; {if_independent}"


def _cause_by_effects(calls: CallTable, kind: CauseKind, message: str, advice: str) -> RollbackCause:
    """Build a cause of this kind; or of the kind ``NO_EFFECT``, if no call of the run is in effect.

    A rollback that undoes nothing leaves the graph's own answer true, so the caller may still get that answer.
    """
    if not calls.effects():
        return RollbackCause(kind=CauseKind.NO_EFFECT, message=message)
    return RollbackCause(kind=kind, message=message, advice=advice)
