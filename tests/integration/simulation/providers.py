"""The simulated providers, and the network between them and the tools."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from datetime import timedelta
from typing import Literal

from countermand import ToolRefused, ToolUnavailable
from countermand.saga.model.errors import ClassifiedFault, FaultKind
from order_desk.world.control import State
from order_desk.world.ledger import ActiveEffect, Direction, LedgerEntry
from tests.integration.simulation.faults import Faults, ToolFault

STALE_FOR = 4.0
"""Seconds for which a probe may not find a new effect, or still find one that is undone."""

Job = Literal["pending", "finished", "failed", "stopped"]


class Providers:
    """What the providers have done, by step; no saga can keep the undos of the ``unordered`` keys in order."""

    def __init__(self, faults: Faults) -> None:
        self._faults = faults
        self._made: dict[str, str] = {}
        self._undone: set[str] = set()
        self._tombstones: set[str] = set()
        self._visible_at: dict[str, float] = {}
        self._gone_at: dict[str, float] = {}
        self._undo_answers: dict[str, bool] = {}
        self.unordered: set[str] = set()
        self.jobs: dict[str, Job] = {}
        self.harmed: list[str] = []
        self._ledger: list[LedgerEntry] = []

    def state(self) -> State:
        """The ledger and the active effects, as the world reports them."""
        active = [
            ActiveEffect(provider="simulated", kind="effect", id=made, key=key)
            for key, made in self._made.items()
            if key not in self._undone
        ]
        return State.model_construct(ledger=self._ledger, standing=active)

    def do(self, key: str, *, keyed: bool, remembered: bool) -> str:
        """Have an effect, and return its id. Raises ``ToolRefused`` if the key has a tombstone.

        Unless its answer is ``remembered``, a key only names the resource, which can be created again after its undo.
        """
        if key in self._tombstones:
            raise ToolRefused("it was undone before")
        if not keyed or key not in self._made:
            self._record("do", key)
        elif remembered or key not in self._undone:
            return self._made[key]
        self._made[key] = f"effect-{len(self._ledger)}"
        self._undone.discard(key)
        self._visible_at[key] = self._indexed_at()
        return self._made[key]

    def _indexed_at(self) -> float:
        return asyncio.get_running_loop().time() + max(0, self._faults.within(2 * STALE_FOR) - STALE_FOR)

    def fault(self, *kinds: ToolFault) -> ToolFault:
        """Which of these faults the next answer has."""
        return self._faults.of_an_answer(*kinds)

    def empty_undo(self, key: str, *, fenced: bool) -> bool | None:
        """Whether an undo that leaves its effect claims to have had one; None if the next undo works.

        A fence declares that the provider knows a call at once, so it has no such undo while it hides the call.
        """
        hidden = self.search(key) is None
        if self.find(key) is None or (fenced and hidden):
            return None
        if (fault := self.fault("empty success", "nothing to undo")) == "none":
            return None
        if hidden:
            # Only a later check can notice it, and no undo waits for that.
            self.unordered.add(key)
        return fault == "empty success"

    def accept(self, key: str, work: Callable[[], object], *, within: float, fails: float = 0) -> Job:
        """Accept a request, once for its key, and do its work later; the share ``fails`` of them fails instead."""

        def finish() -> None:
            if self.jobs[key] == "pending":
                self.jobs[key] = "failed" if self._faults.within(1) < fails else "finished"
                if self.jobs[key] == "finished":
                    work()

        if key not in self.jobs:
            self.jobs[key] = "pending"
            asyncio.get_running_loop().call_later(self._faults.within(within), finish)
        return self.jobs[key]

    def once(self, undo_key: str, undo: Callable[[], bool]) -> bool:
        """Repeat the first answer to an undo's key, as a provider with an idempotency cache does."""
        if undo_key not in self._undo_answers:
            self._undo_answers[undo_key] = undo()
        return self._undo_answers[undo_key]

    def search(self, key: str) -> str | None:
        """As ``find``, from an index that lags behind."""
        now = asyncio.get_running_loop().time()
        gone = key in self._undone and now >= self._gone_at[key]
        return self._made.get(key) if now >= self._visible_at.get(key, 0) and not gone else None

    def undo(self, key: str, *, keyed: bool, tombstone: bool) -> bool:
        """Undo an effect, and return whether there was one. A ``tombstone`` rejects a call that arrives later."""
        if tombstone:
            self._tombstones.add(key)
        if not keyed and key not in self._made:
            # An undo by arguments alone hits whoever got the room that this step asked for.
            self.harmed.append(key)
        if self.find(key) is None:
            return False
        self._undone.add(key)
        self._gone_at[key] = self._indexed_at()
        if not any((entry.direction, entry.key) == ("undo", key) for entry in self._ledger):
            self._record("undo", key)
        return True

    def find(self, key: str) -> str | None:
        """The id of an effect, or None if it has not happened or was undone."""
        return None if key in self._undone else self._made.get(key)

    def _record(self, direction: Direction, key: str) -> None:
        entry = LedgerEntry.model_construct(seq=len(self._ledger) + 1, direction=direction, key=key)
        self._ledger.append(entry)

    async def request[T](self, key: str, work: Callable[[], T], *, latest: float, refusable: bool = True) -> T:
        """Send a request and wait for its answer; without one, this waits forever.

        While the sender waits, and after it has given up, the request may still be on its way, for up to ``latest``
        seconds.
        """
        fault = self._faults.of_a_request()
        if fault == "paused":
            resumed = asyncio.create_task(asyncio.sleep(self._faults.within(40)))
            while not resumed.done():
                with suppress(asyncio.CancelledError):
                    await asyncio.shield(resumed)
            return work()
        if fault in {"none", "slow", "no answer", "never arrives"}:
            answer: asyncio.Future[T] = asyncio.get_running_loop().create_future()
            if fault != "never arrives":
                delay = self._faults.delay() if fault == "none" else self._faults.within(latest)
                self._send(work, delay, None if fault == "no answer" else answer)
            return await answer
        await asyncio.sleep(self._faults.delay())
        if fault == "refused" and refusable and key not in self._made:
            raise ToolRefused("out of stock")
        if fault in {"answer lost", "breaks", "forwarded"}:
            work()
        if fault == "late":
            self._send(work, self._faults.within(latest), None)
        if fault == "breaks":
            raise RuntimeError("a bug in the tool")
        if fault in {"busy", "forwarded"}:
            raise ClassifiedFault("service unavailable", FaultKind.REJECTED)
        raise ToolUnavailable("the connection was lost", retry_after=timedelta(seconds=self._faults.within(4)))

    def _send[T](self, work: Callable[[], T], delay: float, answer: asyncio.Future[T] | None) -> None:
        loop = asyncio.get_running_loop()

        def arrive() -> None:
            try:
                result = work()
            except ToolRefused as refused:
                result = refused
            loop.call_later(self._faults.delay(), respond, result)

        def respond(result: T | ToolRefused) -> None:
            if answer is None or answer.done():
                return
            if isinstance(result, ToolRefused):
                answer.set_exception(result)
            else:
                answer.set_result(result)

        loop.call_later(delay, arrive)


providers: ContextVar[Providers] = ContextVar("providers")
"""The providers of the run that a tool is called in."""
