"""Records the runs of graphs as bundles."""

import uuid
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from langchain_core.runnables import RunnableConfig
from langgraph.types import Command

from countermand import (
    Countermand,
    SagaRolledBack,
)
from countermand.agents.langgraph.transaction.run_recorder import read_conversation
from countermand.runtime.databases import open_checkpoints
from countermand.testing.replay.bundling import make_bundle
from countermand.testing.replay.generated_test import source_of_test

ALL = ("*",)
THREAD: RunnableConfig = {"configurable": {"thread_id": "1", "crm_token": "letmein"}}


async def saved(sagas: Countermand, name: str) -> Path:
    with closing(open_checkpoints(sagas.settings)) as store:
        bundle = await make_bundle(await sagas.client(), read_conversation(store, name), "app:agent")
    bundle.save(path := sagas.settings.state_folder / "test_it.json")
    path.with_suffix(".py").write_text(source_of_test(bundle))
    return path


async def recorded(sagas: Countermand, graph: Any, *inputs: Any) -> Path:
    """The bundle of a conversation."""
    for given in inputs:
        # An answer's key tells it from a copy of the one before.
        key = uuid.uuid4().hex if isinstance(given, Command) else None
        config = {"configurable": {**THREAD["configurable"], "idempotency_key": key}}
        with suppress(SagaRolledBack, KeyError):
            await graph.ainvoke({"messages": [given]} if isinstance(given, str) else given, config)
    return await saved(sagas, "1")
