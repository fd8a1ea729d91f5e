"""What must be durable, and in which order, for another run to continue a lost one."""

import threading
import time
from collections import defaultdict
from collections.abc import Callable, Coroutine, Generator
from contextlib import contextmanager
from typing import Any

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.runnables import ensure_config
from typing_extensions import override

from countermand.agents.calls.caller import SyncCaller
from countermand.agents.calls.scope import TASK, CallScope
from countermand.agents.calls.transaction import Served, Transaction
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.retries import HEARTBEAT_TIMEOUT
from countermand.saga.model.types import Effect
from countermand.tools.langchain.saga_tool import DECLARED, current_scope

_TRUSTED_FOR = HEARTBEAT_TIMEOUT.total_seconds() / 2
"""Seconds for which a run that is known to be its turn's current one can't have been given up."""

_QUIET = 1.0
"""Seconds without a write after which no checkpoint is on its way, as in a subgraph with ``durability="exit"``."""


class WriteAhead(BaseCallbackHandler):
    """Keeps three rules for a served run.

    - A tool with an effect starts only once the checkpoint that has chosen it is stored. LangGraph's own
      ``durability="sync"`` would fail in a subgraph with ``checkpointer=False``.
    - Before a write, the saga learns what no checkpoint shows: refusals, untrusted reads, and undeclared tools whose
      tasks would run again. A run whose calls all succeed, and that uses no such tool, has nothing to tell.
    - A run that has failed or was given up writes nothing. Its graph may have taken that error for a tool's answer.

    Args:
        transaction: The run's.
        served: The run.
        is_current: Asks Temporal whether the run is still its turn's current one.
    """

    raise_error = True
    ignore_chain = ignore_llm = ignore_chat_model = ignore_retriever = ignore_custom_event = True  # pyright: ignore[reportAssignmentType, reportIncompatibleMethodOverride]

    def __init__(
        self, transaction: Transaction, served: Served, is_current: Callable[[], Coroutine[object, object, bool]]
    ) -> None:
        self._transaction, self._served, self._is_current = transaction, served, is_current
        self.decisions = transaction.decisions
        self._lock, self._written = threading.RLock(), threading.Condition()
        self._stored = defaultdict[str, set[str]](set)
        self._writing, self._confirmed = 0, time.monotonic()
        self._saved = self._news()

    @override
    def on_tool_start(
        self, serialized: dict[str, Any], input_str: str, *, metadata: dict[str, Any] | None = None, **kwargs: Any
    ) -> None:
        scope, metadata, name = current_scope(), metadata or {}, serialized["name"]
        is_undeclared = DECLARED not in metadata and isinstance(scope, CallScope) and scope.note_undeclared(name)
        if is_undeclared or metadata.get(DECLARED, Effect.READ) != Effect.READ:
            self._await_checkpoints(ensure_config().get("configurable", {}).get("checkpoint_map", {}))
        if is_undeclared:
            with self._lock:
                self._served.undeclared = self._served.undeclared | {metadata.get(TASK, ""): name}
                if not self.may_write():
                    raise CountermandError(f"{name} was not run, because its run has failed or was given up")

    def has_read(self, namespace: str, checkpoint_id: str) -> None:
        """Note that a graph or subgraph has checkpoints, and which of them is stored."""
        with self._written:
            self._stored[namespace].add(checkpoint_id)

    @contextmanager
    def writing(self, namespace: str, checkpoint_id: str) -> Generator[None]:
        """Around a checkpoint's write. Tools wait for it, whether or not it succeeds."""
        with self._written:
            self._writing += 1
        try:
            yield
        finally:
            with self._written:
                self._writing -= 1
                self._stored[namespace].add(checkpoint_id)
                self._written.notify_all()

    def task_saved(self, task_id: str = "") -> None:
        """Note that a task, or by default every task, will not be repeated by a later run."""
        with self._lock:
            marks = self._served.undeclared
            self._served.undeclared = {path: tool for path, tool in marks.items() if task_id not in path}
            self.may_write()

    def may_write(self) -> bool:
        """Send the news, if there are any, and say whether the run may write. It blocks."""
        transaction, served = self._transaction, self._served
        with self._lock, self.lost_in_outage():
            if (now := time.monotonic()) > self._confirmed + _TRUSTED_FOR and not served.is_lost:
                # This process may have been suspended, or cut off from Temporal.
                served.is_lost |= not SyncCaller(transaction.engine.submit, lambda _: self._is_current()).wait()
                self._confirmed = now
            if served.is_lost or transaction.state.failure is not None:
                return False
            if (news := self._news()) != self._saved:
                transaction.ledger.risk = self._risk()
                SyncCaller(transaction.engine.submit, lambda _: transaction.save()).wait()
                self._saved = news
            return True

    @contextmanager
    def lost_in_outage(self) -> Generator[None]:
        """Leave the turn to another run if a server fails. No run could store a state that is not serializable."""
        try:
            yield
        except Exception as error:
            self._served.is_lost |= not isinstance(error, TypeError | ValueError)
            self._transaction.fail(error)
            raise

    def _await_checkpoints(self, current: dict[str, str]) -> None:
        def are_stored() -> bool:
            return all(id_ in self._stored[name] for name, id_ in current.items() if name in self._stored)

        with self._written:
            while not self._written.wait_for(are_stored, _QUIET) and self._writing:
                pass

    def _risk(self) -> str:
        if tool := min(self._served.undeclared.values(), default=""):
            return f"the undeclared tool {tool} would run again: declare it, or list it in wrap(reads=[...])"
        return self._served.cut_short()

    def _news(self) -> object:
        return self._risk(), self._transaction.ledger.objections(), self._transaction.reads.is_tainted
