"""The order of the calls in one model message.

LangGraph starts all calls of a message at once. Each of them then waits here for those that must come before it::

    ship(after=["charge"]), charge        charge, then ship; ship is refused if charge has failed
    send_email, book                      book, then the e-mail, which can't be undone; the same refusal

Nothing announces which calls a graph will really make. A middleware may block one, and a hand-written node makes one
after the other. So a call waits only for a short time for a sibling that has not begun. It is then refused.
"""

import asyncio
import threading
from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from enum import Enum, auto

from langgraph.errors import GraphInterrupt

from countermand.saga.model.errors import PolicyRefused
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import EffectKind

_SIBLING_START_TIMEOUT = 10.0
"""Seconds that a call waits for a sibling to begin, while no other call of the message runs.

A middleware may take that long, as when it has a model check the sibling.
"""


class ParallelCallStatus(Enum):
    """The progress of a call."""

    EXPECTED = auto()
    WAITING = auto()
    RUNNING = auto()
    SUCCEEDED = auto()
    FAILED = auto()
    PAUSED = auto()


@dataclass(eq=False)
class ParallelCall:
    """One call of the message.

    Attributes:
        tool: The tool's declaration, or ``UNDECLARED_TOOL``.
        was_made: Whether an earlier run has made the call. If it does not come again, its task has already ended.
        task: LangGraph's id of the task that makes the call.
        interrupt: The error with which the call has paused the run.
    """

    name: str
    call_id: str | None
    tool: ToolSpec
    status: ParallelCallStatus = ParallelCallStatus.EXPECTED
    was_made: bool = False
    task: str = ""
    interrupt: BaseException | None = None

    @property
    def has_effect(self) -> bool:
        """Whether its tool is declared with an effect."""
        return self.tool.effect is not EffectKind.READ

    @property
    def is_pivot(self) -> bool:
        """Whether its effect can't be undone, and comes at once. A call in the outbox waits for the commit."""
        return self.tool.effect is EffectKind.IRREVERSIBLE and not self.tool.outbox

    def is_declared_after(self, other: ParallelCall) -> bool:
        """Whether this call's tool names the other call's tool in ``after``, or in ``paid_by`` as its payment.

        Two calls of one tool never follow each other in this way, or each would need the other.
        """
        return other.name != self.name and other.name in {*self.tool.after, self.tool.paid_by}

    def needs(self, other: ParallelCall) -> bool:
        """Whether this call may run only if the other one has succeeded."""
        if self.is_declared_after(other):
            return True
        # Nothing can be rolled back after a pivot. So it follows the other effects, unless they are declared after it.
        can_be_undone = other.has_effect and not other.is_pivot
        return self.is_pivot and can_be_undone and not other.is_declared_after(self)


class ParallelCallOrder:
    """The calls of one message. Their tools report from any thread, and wait on the engine's loop."""

    def __init__(self, calls: Sequence[ParallelCall]) -> None:
        self.calls = calls
        self._lock = threading.Lock()
        # Completed and replaced at each change of a status. Unlike an asyncio event, any thread can complete it.
        self._changed = Future[None]()

    def begin(self, name: str, call_id: str | None, task: str) -> ParallelCall | None:
        """Record that a tool was called, and return its call; None if the message has no such call."""
        with self._lock:
            call = self._find(name, call_id)
            if call is not None:
                call.task = task
                self._set(call, ParallelCallStatus.RUNNING)
            return call

    def end(self, call: ParallelCall, status: ParallelCallStatus, interrupt: BaseException | None = None) -> None:
        """Record how a call has ended."""
        with self._lock:
            call.interrupt = interrupt
            self._set(call, status)

    def is_needed(self, call: ParallelCall) -> bool:
        """Whether another call may run only if this one has succeeded."""
        return any(other.needs(call) for other in self.calls)

    def place_of(self, call: ParallelCall) -> int:
        """How many calls precede a call."""
        with self._lock:
            return len(self._before(call))

    async def await_turn(self, call: ParallelCall, tool: ToolSpec, *, is_repeat: bool) -> None:
        """Wait until a call may be sent to its saga.

        Args:
            call: The call.
            tool: Its declaration, which until now was only a guess by its name.
            is_repeat: Whether the call has been made before the run was paused.

        Raises:
            PolicyRefused: A call that it needs has failed, or does not come.
            GraphInterrupt: A call that it needs has paused the run, so that both are made when the run is resumed.
        """
        with self._lock:
            call.tool = tool
            self._set(call, ParallelCallStatus.WAITING)
            # Say a read of this message ended before the pause. LangGraph does not make it again, and no row shows
            # that it has ended. So a resumed call does not wait for the reads that have not begun.
            not_coming = self._expected_reads() if is_repeat else []

        while True:
            with self._lock:
                awaited = [other for other in self._awaited_by(call) if other not in not_coming]
                if not awaited:
                    self._check_needs(call)
                    self._set(call, ParallelCallStatus.RUNNING)
                    return
                changed = asyncio.wrap_future(self._changed)
            has_changed, _ = await asyncio.wait([changed], timeout=_SIBLING_START_TIMEOUT)
            if not has_changed:
                not_coming += self._give_up_on(awaited)

    def _find(self, name: str, call_id: str | None) -> ParallelCall | None:
        """The call of the message that a tool's start belongs to."""
        same_named = [call for call in self.calls if call.name == name]
        if call_id is not None:
            # A reviewer may have changed the call's tool.
            return next((call for call in (*same_named, *self.calls) if call.call_id == call_id), None)
        # A hand-written tool node passes on no ids. We take the first call that has not begun, or else one that the
        # node may be trying again.
        for status in (ParallelCallStatus.EXPECTED, ParallelCallStatus.PAUSED, ParallelCallStatus.FAILED):
            for call in same_named:
                if call.status is status:
                    return call
        return None

    def _set(self, call: ParallelCall, status: ParallelCallStatus) -> None:
        """Change a call's status, and wake the calls that wait. Hold the lock."""
        call.status = status
        changed = self._changed
        self._changed = Future[None]()
        changed.set_result(None)

    def _expected_reads(self) -> list[ParallelCall]:
        """The calls without a declared effect that have not begun."""
        return [call for call in self.calls if call.status is ParallelCallStatus.EXPECTED and not call.has_effect]

    def _before(self, call: ParallelCall) -> list[ParallelCall]:
        """The calls that precede a call. The order is that of the message, except that each follows what it needs."""
        ordered: list[ParallelCall] = []
        # A topological sort, which stops at the call.
        left = [*self.calls]
        while True:
            ready = [one for one in left if not any(one.needs(other) for other in left)]
            # Where tools name each other in a cycle, the order of the message applies.
            following = (ready or left)[0]
            if following is call:
                return ordered
            ordered.append(following)
            left.remove(following)

    def _awaited_by(self, call: ParallelCall) -> list[ParallelCall]:
        """The unfinished calls that precede a call, and that it needs."""
        unfinished = {ParallelCallStatus.EXPECTED, ParallelCallStatus.WAITING, ParallelCallStatus.RUNNING}
        return [other for other in self._before(call) if other.status in unfinished and call.needs(other)]

    def _give_up_on(self, awaited: Sequence[ParallelCall]) -> list[ParallelCall]:
        """Return the awaited calls that we no longer expect to begin, since nothing has happened for a while.

        Raises:
            PolicyRefused: No earlier run has made one of them either.
        """
        with self._lock:
            if any(other.status is ParallelCallStatus.RUNNING for other in self.calls):
                # With few threads, the awaited calls may be unable to begin until the running call has ended.
                return []
            missing = [other for other in awaited if other.status is ParallelCallStatus.EXPECTED]
        for other in missing:
            if not other.was_made:
                raise PolicyRefused("after", f"it has to follow {other.name}: call that first")
        return missing

    def _check_needs(self, call: ParallelCall) -> None:
        """Raise if a call that this one needs has failed; or else, if such a call has paused the run."""
        needed = [other for other in self._before(call) if call.needs(other)]
        for other in needed:
            may_fail = other.tool.optional and not call.is_declared_after(other)
            if other.status is ParallelCallStatus.FAILED and not may_fail:
                raise PolicyRefused("after", f"it depends on {other.name}, which has failed")
        for other in needed:
            if other.status is not ParallelCallStatus.PAUSED or other.interrupt is None:
                continue
            if other.task == call.task:
                # A task passes on only one of its calls' errors, and that one must carry the interrupt's value.
                raise other.interrupt
            # The other task raises the interrupt. This one pauses without a value, so the user isn't asked twice.
            raise GraphInterrupt(())


@dataclass(frozen=True)
class ParallelCallSlot:
    """A call, and the ordering of the message that it belongs to."""

    siblings: ParallelCallOrder
    call: ParallelCall
