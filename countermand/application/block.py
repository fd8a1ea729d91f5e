"""``with sagas.transaction():`` around graphs and plain code."""

import inspect
import traceback
from collections.abc import Callable
from datetime import datetime
from typing import Self

from langchain_core.runnables import ensure_config
from langgraph.errors import ParentCommand

from countermand.application.calls.approvals import Questions
from countermand.application.calls.attempts import interrupts
from countermand.application.calls.ledger import Level
from countermand.application.calls.scope import CallScope
from countermand.application.calls.step import Task
from countermand.application.calls.transaction import Terms, Transaction
from countermand.application.engine.waiting import Mode, run_sync
from countermand.application.graphs.threads import join_task
from countermand.application.langgraph_internals import checkpointer_in
from countermand.saga.model.errors import CountermandError, SagaRolledBack
from countermand.saga.model.reports import SagaReport
from countermand.tools.langchain.saga_tool import block_scope, current_scope

_IN_NODE = "block"


class TransactionBlock:
    """A context manager, sync and async, for one use; see ``Countermand.transaction``.

    Example::

        with sagas.transaction() as saga:
            book_flight("Oslo")
        print(saga.id, saga.report)
    """

    def __init__(self, begin: Callable[[Terms], Transaction], terms: Terms) -> None:
        scope = current_scope()
        outer = scope.transaction if isinstance(scope, CallScope) and not scope.transaction.closed else None
        self._transaction, self._nested, self._entered = outer or begin(terms), outer is not None, False
        self._transaction.join(terms)
        task = scope.task(None) if outer and isinstance(scope, CallScope) else None
        self._lenient_task = task if task and terms.on_refusal == "continue" and not task.may_continue else None

    @property
    def id(self) -> str:
        """The saga's id. Resuming a run in the block changes it to the id of that run's saga."""
        return self._transaction.remote.id

    @property
    def report(self) -> SagaReport | None:
        """How the saga ended; None while it is open or paused, and if it had no step."""
        return self._transaction.ended.report if self._transaction.ended else None

    @property
    def refusals(self) -> list[str]:
        """One message for each refused call. A saga commits without these if it has alternatives, or may continue."""
        return self._transaction.ledger.refusals()

    @property
    def paused(self) -> bool:
        """Whether a graph was interrupted, so that the saga stays open until the graph is resumed."""
        return bool(self._transaction.ledger.paused) and not self._transaction.closed

    @property
    def open_until(self) -> datetime | None:
        """After a block with ``keep_open``: until when the saga waits for the next message, if it does."""
        return self._transaction.open_until

    def __enter__(self) -> Self:
        if _in_sync_dependency():
            raise CountermandError(
                "a sync dependency runs in another context than its endpoint, whose calls would not be in the "
                "transaction: put 'with sagas.transaction():' in the endpoint"
            )
        return run_sync(self._enter(Mode.SYNC))

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        run_sync(self._exit(error, Mode.SYNC))

    async def __aenter__(self) -> Self:
        return await self._enter(Mode.ASYNC)

    async def __aexit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        await self._exit(error, Mode.ASYNC)

    async def _enter(self, mode: Mode) -> Self:
        if self._entered:
            raise CountermandError("a transaction can be entered once: call sagas.transaction() for each block")
        self._entered, transaction, task = True, self._transaction, Task()
        if self._lenient_task:
            self._lenient_task.may_continue = True
        if self._nested:
            transaction.running.add(self)
            return self
        settings = ensure_config().get("configurable", {})
        if await join_task(transaction, settings, mode):
            transaction.check_open()
            questions = Questions(transaction.ledger) if checkpointer_in(settings) else None
            task = Task((Level(_IN_NODE, 0, ""),), questions)
            transaction.ledger.paused.clear()
            transaction.ledger.task_started(task.position)
        block_scope.set(CallScope(transaction, task))
        return self

    async def _exit(self, error: BaseException | None, mode: Mode) -> None:
        transaction = self._transaction
        failure = None if interrupts(error) or isinstance(error, ParentCommand) else error
        if self._lenient_task:
            self._lenient_task.may_continue = False
        if self._nested:
            transaction.failure = transaction.failure or failure
            transaction.running.discard(self)
            if transaction.closed and error is None:
                transaction.check_open()
                raise CountermandError(f"saga {self.id} has ended before a block within it: wait for that block")
            return
        block_scope.set(None)
        if interrupts(error) and not transaction.ledger.paused:
            transaction.ledger.paused.append(_IN_NODE)
        report = await transaction.finish(failure, mode)
        if transaction.unknown_end and isinstance(failure, Exception):
            # The block's own error would say that it had no step.
            raise transaction.unknown_end from failure
        if report and isinstance(failure, Exception | None) and not isinstance(failure, SagaRolledBack):
            raise SagaRolledBack(report) from failure or transaction.failure


def _in_sync_dependency() -> bool:
    """Whether FastAPI is entering a generator in one of AnyIO's threads, with a context that it then discards."""
    modules = (
        frame.f_globals.get("__name__", "")
        for frame, _ in traceback.walk_stack(inspect.currentframe())
        if frame.f_globals is not globals() and not frame.f_code.co_flags & inspect.CO_GENERATOR
    )
    if next(modules, "") != "contextlib":
        return False
    return next((module for module in modules if module != "contextlib"), "").startswith(("anyio.", "fastapi."))
