"""``with sagas.transaction():`` around graphs and plain code.

A declared tool finds its saga in a context variable. A block sets that variable on entry, and restores it on exit::

    with sagas.transaction():        # begins the saga, and commits it or rolls it back at the end
        book("flight")
        with sagas.transaction():    # only joins that saga: its error also fails the outer block
            book("hotel")

The saga's work runs on the engine's event loop, in another thread. A ``WaitingCaller`` waits for it there.
"""

from collections.abc import Callable
from datetime import datetime
from functools import partial
from typing import Self

from countermand.agents.langgraph.calls.scope import CallScope
from countermand.agents.langgraph.options import TransactionOptions
from countermand.agents.langgraph.table.run_state import RunState
from countermand.agents.langgraph.tracking.tasks import failure_in
from countermand.agents.langgraph.transaction.commit import finish
from countermand.agents.langgraph.transaction.transaction import Transaction, TransactionFinished
from countermand.saga.client.loop_bridge import AsyncCaller, SyncCaller, WaitingCaller
from countermand.saga.idempotency.requests import IdempotentRequest, check_key
from countermand.saga.model.errors import CountermandError, SagaRolledBack
from countermand.saga.model.reports import SagaReport, SagaState
from countermand.saga.model.types import ANONYMOUS, Principal
from countermand.tools.adapters.saga_tool import block_scope, current_scope


class TransactionBlock:
    """A context manager, sync and async, for one use; see ``Countermand.transaction``."""

    def __init__(self, begin: Callable[[TransactionOptions], Transaction], options: TransactionOptions) -> None:
        key = options.idempotency_key
        self._key = None if key is None else check_key(key)
        if key is not None and callable(options.principal):
            # Each principal has its own keys, so using the key on entry needs the principal. But such a function
            # reads the principal from LangGraph's ``Runtime``, which exists only once a graph runs in the block.
            raise TypeError(
                "a block with an idempotency_key can't take a function as its principal: pass Principal(user=...)"
            )

        # Inside another block or a wrapped graph, this block joins that saga. A task can outlive the block that has
        # started it and still see that block's scope, so a finished transaction is not joined.
        outer = current_scope()
        if isinstance(outer, CallScope) and not outer.transaction.is_finished:
            self._scope = outer.nested(options)
            # Any key is that of the outer block, which has used it.
            self._key = None
        else:
            self._scope = CallScope(begin(options), options)
        self._transaction = self._scope.transaction
        self._entered = False
        self._enclosing_scope = block_scope.get()

    @property
    def id(self) -> str:
        """The saga's id. Resuming a run in the block changes it to the id of that run's saga."""
        return self._transaction.saga_client.id

    @property
    def report(self) -> SagaReport | None:
        """How the saga ended; None while it is open or paused, and if it had no step."""
        report = self._finished.report
        if report is None or report.state is SagaState.OPEN:
            return None
        return report

    @property
    def is_repeat(self) -> bool:
        """Whether a block with the same ``idempotency_key`` has committed. Calls then return their recorded results."""
        return self._transaction.request.original_outcome is not None

    @property
    def refusals(self) -> list[str]:
        """One message for each refused call, even if the saga could commit without that call."""
        return self._transaction.calls.refusals()

    @property
    def paused(self) -> bool:
        """Whether a graph was interrupted, so that the saga stays open until the graph is resumed."""
        if self._transaction.is_finished:
            return self._finished.paused
        return bool(self._transaction.run_state.graphs.paused)

    @property
    def open_until(self) -> datetime | None:
        """Until when the saga waits for the next message, after a block with ``keep_open``; or None."""
        return self._finished.open_until

    @property
    def _finished(self) -> TransactionFinished:
        """The transaction's final state; while it runs, a placeholder without a report."""
        state = self._transaction.state
        return state if isinstance(state, TransactionFinished) else TransactionFinished(None)

    def __enter__(self) -> Self:
        if self._key is not None:
            SyncCaller(self._transaction.engine.submit, partial(self._use_key, self._key)).wait()
        return self._enter()

    async def _use_key(self, key: str, caller: WaitingCaller) -> None:
        """Use the idempotency key for this saga, or find the earlier saga that has it."""
        transaction = self._transaction
        given = transaction.options.principal
        principal = given if isinstance(given, Principal) else ANONYMOUS
        # A repeat of a run must have the same input. A block has no input, so the constant "block" stands for it, and
        # the calls of a repeat are compared one by one instead.
        request = IdempotentRequest(key, transaction.engine.task_queue, principal, "block")
        await transaction.use_key(request, _why_not_continue, caller)
        if transaction.request.has_taken_over:
            transaction.calls.block_started_again()
        original_outcome = transaction.request.original_outcome
        if original_outcome is not None and original_outcome.is_paused:
            raise CountermandError(
                f"saga {self.id} of this key is interrupted: resume its run outside this block, or in a transaction() "
                "without an idempotency_key"
            )

    def _enter(self) -> Self:
        if self._entered:
            raise CountermandError("a transaction can be entered once: call sagas.transaction() for each block")
        self._entered = True
        # A block that is entered twice must not use its key again before it gets here.
        self._key = None
        self._enclosing_scope = block_scope.get()
        if self._scope.outer:
            # The outer block must not commit while this one is still running, as in another task.
            self._transaction.active_runs.add(self)
        block_scope.set(self._scope)
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if self._leave(error):
            end_transaction = partial(finish, self._transaction, failure_in(error))
            finished = SyncCaller(self._transaction.engine.submit, end_transaction).wait()
            _raise_unless_committed(finished, error)

    async def __aenter__(self) -> Self:
        if self._key is not None:
            await AsyncCaller(self._transaction.engine.submit, partial(self._use_key, self._key)).wait()
        return self._enter()

    async def __aexit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if self._leave(error):
            end_transaction = partial(finish, self._transaction, failure_in(error))
            finished = await AsyncCaller(self._transaction.engine.submit, end_transaction).wait_for_cleanup()
            _raise_unless_committed(finished, error)

    def _leave(self, error: BaseException | None) -> bool:
        """Restore the enclosing scope. Return True if this is the outermost block, which must end the transaction."""
        transaction = self._transaction
        if block_scope.get() is not self._scope:
            transaction.fail(
                CountermandError(
                    "the block ends in another context than it began in, as in a sync dependency of FastAPI, so its "
                    "calls were not in it: put 'with sagas.transaction():' in the endpoint"
                )
            )
        block_scope.set(self._enclosing_scope)
        if not self._scope.outer:
            return True

        # Record the error in the transaction, since the code around this inner block may catch it.
        transaction.fail(failure_in(error))
        transaction.active_runs.discard(self)
        if transaction.is_finished and error is None:
            # Say that this block ran in a task for which the outer block did not wait. Returning normally would suggest
            # that its calls have committed. If the saga was rolled back, ``check_open`` raises that, with the report.
            transaction.check_open()
            raise CountermandError(
                f"saga {self.id} has ended before a block within it: wait for the inner transaction() before you "
                "leave the outer one"
            )
        return False


async def _why_not_continue(_saga_id: str, run_state: RunState) -> str:
    """The code of a block that has died runs again, and its calls get their results. A graph in it would start over."""
    if any(row.position for row in run_state.calls.rows):
        return "a graph within its block has made calls: pass the idempotency_key in that graph's config instead"
    return ""


def _raise_unless_committed(finished: TransactionFinished, error: BaseException | None) -> None:
    """Raise if the saga has failed or rolled back. ``error`` is what the block has raised, if anything.

    When this returns, Python lets ``error`` continue unchanged.
    """
    if finished.report is None:
        # There was no step, and so nothing to undo. But the block may have caught an error that has failed it.
        if error is None and finished.failure is not None:
            raise finished.failure
        return

    # The notice describes what was undone or kept. Without one, the saga is committed or still open.
    # If the only problem is incomplete work, such as a refused call, the block ended normally and its ``rollback``
    # option keeps the effects.
    if not finished.notice or finished.is_only_incomplete:
        return
    # A cancellation or a ``KeyboardInterrupt`` must keep its type, and a ``SagaRolledBack`` has its report already.
    if not isinstance(error, Exception | None) or isinstance(error, SagaRolledBack):
        return
    if error is not None and finished.report.state is SagaState.KEPT:
        # Nothing was rolled back, so the block's own error remains the right one.
        finished.note_on(error)
        return
    cause = error or finished.failure
    raise finished.note_on(SagaRolledBack(finished.report)) from cause
