"""``with sagas.transaction():`` around graphs and plain code."""

from collections.abc import Callable
from datetime import datetime
from functools import partial
from typing import Self

from countermand.agents.calls import closing
from countermand.agents.calls.caller import AsyncCaller, Caller, SyncCaller
from countermand.agents.calls.scope import CallScope
from countermand.agents.calls.transaction import Finished, Transaction, TransactionOptions
from countermand.agents.graphs.tasks import is_failure
from countermand.saga.model.errors import CountermandError, SagaRolledBack
from countermand.saga.model.reports import SagaReport, SagaState
from countermand.saga.model.types import ANONYMOUS, Principal
from countermand.saga.requests import Request, check_key
from countermand.tools.langchain.saga_tool import block_scope, current_scope


class TransactionBlock:
    """A context manager, sync and async, for one use; see ``Countermand.transaction``."""

    def __init__(
        self, begin: Callable[[TransactionOptions], Transaction], options: TransactionOptions, key: str | None = None
    ) -> None:
        outer, self._key = current_scope(), key if key is None else check_key(key)
        if key is not None and callable(options.principal):
            raise TypeError(
                "a block with an idempotency_key can't take a function as its principal: pass Principal(user=...)"
            )
        if isinstance(outer, CallScope) and not outer.transaction.is_finished:
            if key is not None:
                raise ValueError("a saga has one idempotency_key: pass it to the outermost run or transaction()")
            self._scope = outer.nested(options)
        else:
            self._scope = CallScope(begin(options), options)
        self._transaction, self._entered, self._around = self._scope.transaction, False, block_scope.get()

    @property
    def id(self) -> str:
        """The saga's id. Resuming a run in the block changes it to the id of that run's saga."""
        return self._transaction.remote.id

    @property
    def report(self) -> SagaReport | None:
        """How the saga ended; None while it is open or paused, and if it had no step."""
        report = self._finished.report
        return None if report is None or report.state is SagaState.OPEN else report

    @property
    def is_repeat(self) -> bool:
        """Whether a block with the same ``idempotency_key`` has committed. Calls then return their recorded results."""
        return self._transaction.first is not None

    @property
    def refusals(self) -> list[str]:
        """One message for each refused call, even if the saga could commit without that call."""
        return self._transaction.memo.refusals()

    @property
    def paused(self) -> bool:
        """Whether a graph was interrupted, so that the saga stays open until the graph is resumed."""
        return self._finished.paused if self._transaction.is_finished else bool(self._transaction.memo.paused)

    @property
    def open_until(self) -> datetime | None:
        """Until when the saga waits for the next message, after a block with ``keep_open``; or None."""
        return self._finished.open_until

    @property
    def _finished(self) -> Finished:
        state = self._transaction.state
        return state if isinstance(state, Finished) else Finished(None)

    def __enter__(self) -> Self:
        if self._key is not None and not self._entered:
            SyncCaller(self._transaction.engine.submit, partial(self._claim, self._key)).wait()
        return self._enter()

    async def _claim(self, key: str, caller: Caller) -> None:
        transaction, principal = self._transaction, self._transaction.options.principal
        principal = principal if isinstance(principal, Principal) else ANONYMOUS
        # A block has no input: its calls are compared one by one.
        await transaction.claim(Request(key, transaction.engine.task_queue, principal, "block"), caller)
        if transaction.first is not None and transaction.first.is_paused:
            raise CountermandError(
                f"saga {self.id} of this key is interrupted: resume its run outside this block, or in a transaction() "
                "without an idempotency_key"
            )

    def _enter(self) -> Self:
        if self._entered:
            raise CountermandError("a transaction can be entered once: call sagas.transaction() for each block")
        self._entered, self._around = True, block_scope.get()
        if self._scope.outer:
            self._transaction.active_runs.add(self)
        block_scope.set(self._scope)
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if self._leave(error):
            finish = partial(closing.finish, self._transaction, error if is_failure(error) else None)
            _conclude(SyncCaller(self._transaction.engine.submit, finish).wait(), error)

    async def __aenter__(self) -> Self:
        if self._key is not None and not self._entered:
            await AsyncCaller(self._transaction.engine.submit, partial(self._claim, self._key)).wait()
        return self._enter()

    async def __aexit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if self._leave(error):
            finish = partial(closing.finish, self._transaction, error if is_failure(error) else None)
            _conclude(await AsyncCaller(self._transaction.engine.submit, finish).wait_for_cleanup(), error)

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
        block_scope.set(self._around)
        if not self._scope.outer:
            return True
        transaction.fail(error if is_failure(error) else None)
        transaction.active_runs.discard(self)
        if transaction.is_finished and error is None:
            transaction.check_open()
            raise CountermandError(
                f"saga {self.id} has ended before a block within it: wait for the inner transaction() before you "
                "leave the outer one"
            )
        return False


def _conclude(finished: Finished, error: BaseException | None) -> None:
    """Raise if the saga failed or rolled back. The block's own error passes if nothing was undone for it."""
    if error is None and finished.report is None and finished.failure is not None:
        raise finished.failure
    if finished.report is None or not finished.notice or finished.has_only_flaw:
        return
    if not isinstance(error, Exception | None) or isinstance(error, SagaRolledBack):
        return
    if error is not None and finished.report.state is SagaState.KEPT:
        finished.note_on(error)
        return
    raise finished.note_on(SagaRolledBack(finished.report)) from error or finished.failure
