# pyright: reportUnknownArgumentType=false
"""Stops a transaction's run from being resumed outside one: it would seem to succeed, and be rolled back later."""

from typing import Any, Self

from langchain_core.runnables import RunnableConfig, ensure_config
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.types import Command

from countermand.application.engine.waiting import Mode
from countermand.application.graphs.notices import Graph
from countermand.application.graphs.threads import find_origin
from countermand.application.langgraph_internals import PregelTask
from countermand.saga.model.errors import CountermandError


class StrayResume:
    """A resumed run in no transaction, with the hooks of a ``GraphRun``."""

    def __init__(self, saver: BaseCheckpointSaver[Any], settings: dict[str, Any]) -> None:
        self._saver, self._settings = saver, settings

    @classmethod
    def of(cls, graph: Graph, given: object, config: RunnableConfig) -> Self | None:
        """None unless the run continues from a checkpoint of the graph's own."""
        if not (isinstance(graph.checkpointer, BaseCheckpointSaver) and isinstance(given, Command | None)):
            return None
        settings = {**(graph.config or {}).get("configurable", {}), **ensure_config(config).get("configurable", {})}
        if "thread_id" not in settings or PregelTask.of(settings):
            return None
        return cls(graph.checkpointer, settings | {"thread_id": str(settings["thread_id"])})

    async def begin(self, given: object, config: RunnableConfig, mode: Mode) -> tuple[object, RunnableConfig]:
        """Raises ``CountermandError`` if a transaction has written the checkpoint."""
        if await find_origin(self._saver, {"configurable": self._settings}, mode):
            raise CountermandError(
                f"the run of thread {self._settings['thread_id']!r} began in a transaction: "
                "resume it inside 'with sagas.transaction():'"
            )
        return given, config

    async def yielding(self, _mode: Mode) -> None:
        """There is no saga to tell."""

    def continuing(self) -> None:
        """There is no saga to tell."""

    async def end(self, _error: BaseException | None, _mode: Mode) -> None:
        """There is no saga to end."""
