"""A fake provider, with an account for each cell. The argument ``what`` of a call chooses how it behaves."""

import threading
import time
from dataclasses import dataclass, field
from datetime import timedelta

from langgraph.types import interrupt

from countermand import Call, FrozenModel, Money, ProbeResult, ToolRefused, ToolUnavailable, UndoResult
from countermand.tools import ProbeAnswer

CODE = "voucher-4711"
PRICE = Money(amount=100, currency="eur")
PATIENCE = 5
"""The seconds for which a slow request waits for another one: more than a case's timeouts, less than the defaults."""

RATE_INTERVAL = 16
"""The seconds between two calls under a rate limit: far more than a busy machine needs without one."""

_AT_ONCE = timedelta(milliseconds=10)

STUCK_ATTEMPTS = 5
"""As many as a rollback makes at an undo before it goes on."""


class Receipt(FrozenModel):
    code: str
    price: Money


class _TooManyRequests(Exception):
    status_code = 429


@dataclass
class Account:
    """What the provider has seen, and what it holds.

    Attributes:
        calls: The ``what`` of each attempt at a call. ``times`` has their arrivals.
        undos: The same for undos. ``undone_for`` has their users.
        row: An object that each call updates. ``versions`` has those that the writes to it have named.
        overlapped: Whether a request has arrived during a slow one.
    """

    calls: list[str] = field(default_factory=list[str])
    times: list[float] = field(default_factory=list[float])
    undos: list[str] = field(default_factory=list[str])
    undone_for: set[str | None] = field(default_factory=set[str | None])
    effects: set[str] = field(default_factory=set[str])
    row: dict[str, str] | None = field(default_factory=lambda: {"what": "old", "note": "old", "etag": "1"})
    versions: list[str | None] = field(default_factory=list[str | None])
    probes: int = 0
    overlapped: bool = False
    _changed: threading.Condition = field(default_factory=threading.Condition, repr=False)

    def call(self, what: str) -> Receipt:
        if what == "asking":
            interrupt("Really?")
        self.times.append(time.monotonic())
        self._receive(self.calls, what, is_slow=what == "slow")
        if what == "refused":
            raise ToolRefused("declined")
        if what == "sold_out":
            raise LookupError("sold out")
        if what == "down":
            raise ToolUnavailable("503", retry_after=_AT_ONCE)
        if what == "busy" and self.calls == ["busy"]:
            raise _TooManyRequests

        self._apply(what)
        if what == "lost" or self.calls == ["half"]:
            raise ToolUnavailable("no answer")
        return Receipt(code=CODE, price=PRICE)

    def undo(self, what: str) -> None:
        self._receive(self.undos, what, is_slow=what == "slow_undo")
        if what == "stuck" and self.undos.count(what) <= STUCK_ATTEMPTS:
            raise ToolUnavailable("503", retry_after=_AT_ONCE)
        self.effects.discard(what)

    def wait_for(self, requests: list[str], count: int, seconds: float = PATIENCE) -> bool:
        """Whether ``calls`` or ``undos`` reaches a length in time."""
        with self._changed:
            return self._changed.wait_for(lambda: len(requests) >= count, seconds)

    def _receive(self, requests: list[str], what: str, *, is_slow: bool) -> None:
        with self._changed:
            requests.append(what)
            self._changed.notify_all()
            if is_slow and len(requests) == 1:
                self.overlapped = self.wait_for(requests, 2)

    def _apply(self, what: str) -> None:
        self.effects.add(what)
        self.row = None if what == "delete" else (self.row or {}) | _changes_for(what)


def _changes_for(what: str) -> dict[str, str]:
    return {"annotate": {"note": "new"}, "both": {"what": what, "note": "new"}}.get(what, {"what": what})


accounts: dict[str, Account] = {}


def _account_of(call: Call) -> Account:
    return accounts[call.args["account"]]


def undo(call: Call) -> None:
    # Unlike ``call.principal``, the step's may be anonymous.
    _account_of(call).undone_for.add(call.step.principal.user)
    _account_of(call).undo(call.args["what"])


def undo_too_early(call: Call) -> UndoResult:
    """Report that there was nothing to undo, as if the effect did not show yet."""
    undo(call)
    return UndoResult(effective=False)


def undo_with_answer(call: Call) -> str:
    undo(call)
    return "Cancelled"


def has_not_shipped(call: Call) -> bool:
    return "ship" not in _account_of(call).effects


def probe(call: Call) -> object:
    account = _account_of(call)
    account.probes += 1
    if account.calls == ["half"] and account.effects:
        return ProbeResult[Receipt](ProbeAnswer.INCOMPLETE)
    return call.args["what"] in account.effects


def price(_call: Call) -> Money:
    return PRICE


def read(call: Call) -> dict[str, str] | None:
    return _account_of(call).row


def sets(call: Call) -> dict[str, str]:
    return _changes_for(call.args["what"])


def result(call: Call) -> Receipt:
    _account_of(call).probes += 1
    return Receipt(code=CODE, price=PRICE)


def write(call: Call) -> None:
    account = _account_of(call)
    account.versions.append(call.version)
    account.row = (account.row or {}) | call.value


def delete(call: Call) -> None:
    _account_of(call).row = None
