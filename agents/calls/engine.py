"""``Engine``: what the transactions of one process share."""

import asyncio
import contextvars
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any, TypeVar
from weakref import WeakSet

from temporalio.client import Client

from countermand.agents.calls.activities import ToolActivities
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import SagaOptions

if TYPE_CHECKING:
    from langgraph.checkpoint.base import BaseCheckpointSaver

    from countermand.agents.models.prices import Prices
    from countermand.cache.rate import SharedRate

T = TypeVar("T")


class Engine(ABC):
    """An event loop with a client, on which the coroutines of transactions run.

    Attributes:
        task_queue: Of its sagas, and of the undos and probes of processes that have died.
        own_queue: Of the calls that this process makes, and of their undos and probes while it lives.
        environment: What a process must share to undo those calls.
        before_exit: By saga, what has to be finished before the workers stop.
        transactions: Those that are still referred to.
        prices: Replace the list prices of models; set once it is connected.
        limits_models: Whether model calls have a rate limit.
        model_rate: That limit; set once it is connected.
        checkpoints: Keeps recorded runs; set once it is connected.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, tools: Toolset, activities: ToolActivities, queue: str) -> None:
        self._loop, self.tools, self.activities = loop, tools, activities
        self.task_queue = self.own_queue = queue
        self.environment: dict[str, str] = {}
        self.before_exit: dict[object, Callable[[], Awaitable[object]]] = {}
        self.options, self.transactions = SagaOptions(), WeakSet[object]()
        self.prices: Prices = {}
        self.limits_models = False
        self.model_rate: SharedRate | None = None
        self.checkpoints: BaseCheckpointSaver[Any] | None = None

    @property
    def running(self) -> bool:
        """Whether it takes work."""
        return self._loop.is_running()

    def submit(self, work: Coroutine[object, object, T]) -> Future[T]:
        """Run a coroutine on its loop, without the caller's context variables."""
        return contextvars.Context().run(asyncio.run_coroutine_threadsafe, work, self._loop)

    @abstractmethod
    async def client(self) -> Client:
        """The client, once it is connected."""
