# /// script
# requires-python = ">=3.14"
# dependencies = ["dbos==3.4.0"]
# [tool.uv]
# exclude-newer = "2026-12-17T00:00:00Z" # pins what these depend on
# ///
# pyright: basic
# pyright: reportMissingImports=false
"""The reference article's workflow on DBOS and SQLite, for ``benchmarks/saga.py``: the third step is refused."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path

import providers
from dbos import DBOS
from dbos_steps import call_step, undo_step

STEPS = ("charge", "provision", "route")


@DBOS.workflow()
def place_article(order: str) -> str:
    """Three steps; the completed ones are undone if the provider refuses one."""
    done: list[str] = []
    try:
        for step in STEPS:
            call_step(step, order)
            done.append(step)
    except providers.Refused as error:
        for step in reversed(done):
            undo_step(step, order)
        return str(error)
    return ""


class ArticleDesk:
    """Starts workflows."""

    async def place(self, order: str) -> None:
        """Run the workflow."""
        handle = DBOS.start_workflow(place_article, order)
        await asyncio.to_thread(handle.get_result)


@asynccontextmanager
async def open_desk(folder: Path) -> AsyncGenerator[ArticleDesk]:
    """Launch DBOS."""
    DBOS(config={"name": "article", "system_database_url": f"sqlite:///{folder}/dbos.sqlite"})
    DBOS.launch()
    yield ArticleDesk()
    DBOS.destroy()
