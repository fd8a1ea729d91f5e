# LangGraph's graphs are partly untyped.
# pyright: reportUnknownVariableType=false, reportUnknownArgumentType=false
"""The processor time that a tool call with a large argument takes, against the same agent in plain LangGraph.

A model asks for one write, and then answers. Both agents have a SQLite checkpointer, and take turns in this process.
Each figure is the time of a run with the argument, less that of a run with an empty one: what its size costs.
``accepted`` is just below the limit for arguments. ``refused`` is far beyond it: only the plain agent saves that.
"""

import argparse
import asyncio
import gc
import json
import random
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import Any, override

from langchain.agents import create_agent
from langchain_core.messages import AIMessage, BaseMessage, HumanMessage
from langchain_core.tools import tool
from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver
from own_graph import application, new_thread
from pydantic import Field

from countermand import SagaRolledBack, compensable
from countermand.testing import OfflineModel

WORDS = ("invoice", "for", "the", "delivery", "of", "12", "pallets,", "due:", "Friday.", "Zürich", "net", "4.50")

RUNS = 20
SETTLE = 3
"""Runs are timed in series, with these seconds after each. A single run would pay for work that another has left."""

saved: list[object] = []


def text_of(size: int) -> str:
    return " ".join(random.choices(WORDS, k=size // 6))  # noqa: S311 - no secret


def rows_of(size: int) -> list[dict[str, Any]]:
    return [{"sku": f"A-{number}", "count": number % 9, "note": text_of(24)} for number in range(size // 64)]


def numbers_of(size: int) -> list[list[float]]:
    return [[round(random.random(), 6) for _ in range(10)] for _ in range(size // 92)]  # noqa: S311 - no secret


SHAPES: dict[str, Callable[[int], object]] = {"text": text_of, "rows": rows_of, "numbers": numbers_of}


@tool
async def save(document: str | list[dict[str, Any]] | list[list[float]]) -> str:
    """Save a document."""
    saved.append(document)
    return "saved"


class Writer(OfflineModel):
    """Saves its document, and then answers."""

    # LangChain would otherwise write the document into its description of the model, for each call.
    document: Any = Field(default="", repr=False, exclude=True)

    @override
    def answer(self, messages: list[BaseMessage]) -> AIMessage:
        call = {"name": "save", "args": {"document": self.document}, "id": "call"}
        return AIMessage("", tool_calls=[call]) if isinstance(messages[-1], HumanMessage) else AIMessage("Saved.")


async def cpu_ms(agent: Any, model: Writer, document: object, *, is_saved: bool) -> float:  # noqa: ANN401 - a graph
    """The mean processor time of a series of runs, with the work that follows their end."""
    model.document = document
    saved.clear()
    threads = [new_thread() for _ in range(RUNS)]
    gc.collect()
    began = time.process_time()
    for thread in threads:
        with suppress(SagaRolledBack):
            await agent.ainvoke({"messages": ["Save it."]}, thread)
    await asyncio.sleep(SETTLE)
    took = 1000 * (time.process_time() - began)
    for thread in threads:
        await agent.checkpointer.adelete_thread(thread["configurable"]["thread_id"])
    if saved != ([document] * RUNS if is_saved else []):
        raise RuntimeError(f"the tool has run {len(saved)} times, or with another argument")
    return took / RUNS


async def measure(folder: Path, documents: dict[str, object], *, rounds: int) -> dict[str, object]:
    guarded = compensable(undo=lambda _: None, refusals=())(save)
    model = Writer()
    async with (
        application(folder, guarded) as (sagas, _),
        AsyncSqliteSaver.from_conn_string(f"{folder}/threads.db") as saver,
    ):
        plain = create_agent(model, [save], checkpointer=saver)
        wrapped = sagas.wrap(create_agent(model, [guarded], checkpointer=saver))

        async def added_ms(agent: object, name: str) -> float:
            empty = await cpu_ms(agent, model, "", is_saved=True)
            return await cpu_ms(agent, model, documents[name], is_saved=agent is plain or name == "accepted") - empty

        figures: dict[str, object] = {}
        ratios: dict[str, list[float]] = {}
        for name in documents:
            await added_ms(wrapped, name)
            pairs = [(await added_ms(wrapped, name), await added_ms(plain, name)) for _ in range(rounds)]
            ours, theirs = zip(*pairs, strict=True)
            figures[name] = {"cpu_ms": round(median(ours), 1), "plain_cpu_ms": round(median(theirs), 1)}
            ratios[f"{name}_cpu_ratio"] = [our_ms / their_ms for our_ms, their_ms in pairs]
    return {**figures, "rounds": ratios}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument("--quick", action="store_true", help="make one round")
    parser.add_argument("--shape", choices=SHAPES, default="text", help="what the argument consists of")
    parser.add_argument("--accepted-kb", type=int, default=240, help="the size of the argument that is accepted")
    parser.add_argument("--refused-kb", type=int, default=5_000, help="the size of the argument that is refused")
    options = parser.parse_args()
    document_of = SHAPES[options.shape]
    documents = {"accepted": document_of(1000 * options.accepted_kb), "refused": document_of(1000 * options.refused_kb)}
    with tempfile.TemporaryDirectory() as folder:
        results = asyncio.run(measure(Path(folder), documents, rounds=1 if options.quick else 3))
    print(json.dumps(results) if options.json else "\n".join(f"{name:22} {value}" for name, value in results.items()))


if __name__ == "__main__":
    main()
