"""What goes wrong in one run, and how long everything takes: all drawn from the run's seed."""

import asyncio
import math
import random
from typing import Literal

RequestFault = Literal[
    "none", "slow", "no answer", "never arrives", "refused", "busy", "answer lost", "breaks", "late", "paused",
    "forwarded",
]  # fmt: skip
"""What happens to a request.

``busy``: it has no effect. ``breaks``: the tool raises an error after the effect. ``late``: a proxy answers with an
error at once, and delivers the request later. ``paused``: its sender stands still, and notices no cancel or timeout.
``forwarded``: a proxy answers HTTP 503 after the request has had its effect.
"""

ToolFault = Literal["none", "429", "partly done", "empty success", "nothing to undo"]
"""A wrong or partial answer. After ``empty success`` and ``nothing to undo``, an undo's effect remains."""

TRANSIENT: tuple[RequestFault, ...] = (
    "slow", "no answer", "never arrives", "busy", "answer lost", "late", "paused", "forwarded",
)  # fmt: skip
_REQUEST_FAULTS: tuple[RequestFault, ...] = (*TRANSIENT, "refused", "breaks")


class Faults:
    """The faults of one run, and its delays.

    Args:
        draw: Determines them.
        requests: The share of requests that something happens to.
        workers: The share of tasks whose worker is lost.
        outage: From when to when no request gets through, in seconds.
        first: What happens to the first requests, in order.
        kinds: What may happen to a request.
        answers: The share of answers that have a ``ToolFault``.
        until: After how many seconds no more requests fail, and no more workers are lost.
    """

    def __init__(
        self,
        draw: random.Random,
        *,
        requests: float = 0,
        workers: float = 0,
        outage: tuple[float, float] = (0, 0),
        first: tuple[RequestFault, ...] = (),
        kinds: tuple[RequestFault, ...] = _REQUEST_FAULTS,
        answers: float = 0,
        until: float = math.inf,
    ) -> None:
        self._draw = draw
        self._requests = requests
        self._workers = workers
        self._outage = outage
        self._first: list[RequestFault] = [*first]
        self._kinds = kinds
        self._answers = answers
        self._until = until

    @property
    def _are_over(self) -> bool:
        return asyncio.get_running_loop().time() >= self._until

    def of_a_request(self) -> RequestFault:
        """What happens to the next request."""
        if self._first:
            return self._first.pop(0)
        if self._are_over:
            return "none"
        if self._outage[0] <= asyncio.get_running_loop().time() < self._outage[1]:
            return "busy"
        return self._draw.choice(self._kinds) if self._draw.random() < self._requests else "none"

    def of_an_answer(self, *kinds: ToolFault) -> ToolFault:
        """Which of these faults the next answer has."""
        return self._draw.choice(kinds) if self._answers and self._draw.random() < self._answers else "none"

    def worker_lost(self) -> bool:
        """Whether the server loses contact with a worker while it runs the next task."""
        return not self._are_over and self._draw.random() < self._workers

    def killed(self) -> bool:
        """Whether a lost worker was killed. If not, it was only slow, or cut off, and continues."""
        return self._draw.random() < 0.5

    def within(self, seconds: float) -> float:
        """A moment in the next seconds, at random."""
        return self._draw.uniform(0, seconds)

    def delay(self) -> float:
        """Seconds that a message takes if nothing goes wrong."""
        return self._draw.uniform(0.001, 0.05)
