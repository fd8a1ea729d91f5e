"""Finds the lines of a file that another batch with the same file name has already placed."""

import hashlib
import re
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from pathlib import PurePath
from typing import NamedTuple

from temporalio.client import Client

from countermand.agents.swarm.amendments import find_places
from countermand.agents.swarm.batch_store import load_lines
from countermand.agents.swarm.line import Line
from countermand.agents.swarm.state import SwarmState
from countermand.agents.swarm.status import FILE_MEMO, read_start_state, read_swarm_with_retries
from countermand.saga.history.requests import if_found
from countermand.saga.model.workflow_ids import SWARM

MAX_BATCHES = 20
"""How many batches with the same file name are compared, newest first."""

STANDARD_INPUT = "-"
"""The name of standard input on the command line."""


class Duplicates(NamedTuple):
    """Lines that another batch has placed, or may still place."""

    batch: str
    lines: tuple[Line, ...]


def default_batch_id(file: str, lines: Sequence[Line]) -> str:
    """The id of a file's batch, from its name and content: running the same file again resumes the same batch."""
    content = "\n".join(line.model_dump_json() for line in lines)
    return f"{_stem(file)}-{hashlib.sha256(content.encode()).hexdigest()[:12]}"


async def find_duplicates(client: Client, file: str, batch_id: str, lines: Sequence[Line]) -> Duplicates | None:
    """The lines that the newest other batch with the same file name has placed; None if there are none.

    Lines that ``batch_id`` already has are not compared. Because visibility lags a little, two batches that start at
    the same moment may not find each other.

    Args:
        client: Connected with ``CountermandPlugin``.
        file: The file's name, without its folder.
        batch_id: The batch to run.
        lines: The file's lines.
    """
    own_lines = await _lines(client, batch_id, placed=False)
    new = [line for line, place in zip(lines, find_places(own_lines, lines), strict=True) if place is None]
    if not new:
        return None
    async with aclosing(_batches(client, file)) as batches:
        async for other in batches:
            placed = await _lines(client, other, placed=True) if other != batch_id else []
            places = zip(new, find_places(placed, new), strict=True)
            same = tuple(line for line, place in places if place is not None and placed[place].text == line.text)
            if same:
                return Duplicates(other, same)
    return None


async def _batches(client: Client, file: str) -> AsyncGenerator[str]:
    """The newest batches with a file name."""
    batches: set[str] = set()
    async for execution in client.list_workflows("WorkflowType = 'Swarm'"):
        batch = execution.id.removeprefix(SWARM)
        if batch not in batches and await execution.memo_value(FILE_MEMO, None) == file:
            batches.add(batch)
            yield batch
        if len(batches) == MAX_BATCHES:
            return


async def _lines(client: Client, batch_id: str, *, placed: bool) -> list[Line]:
    """A batch's lines; with ``placed`` only those that were placed, or may still be."""
    known = await read_swarm_with_retries(client, batch_id)
    state = known or await read_start_state(client, batch_id)
    if state is None:
        return []
    lines = await if_found(load_lines(client, state.batch))
    if lines is None:
        return []
    if not placed:
        return lines
    if not isinstance(known, SwarmState):
        # The swarm is running, or was terminated: any of its lines may still be placed.
        withdrawn = {*state.withdrawn}
        return [line for place, line in enumerate(lines) if place not in withdrawn]
    return [lines[attempt.place] for attempt in known.ended.last().values() if attempt.state.placed]


def _stem(file: str) -> str:
    return re.sub(r"[^A-Za-z0-9._-]+", "-", PurePath(file).stem if file != STANDARD_INPUT else "stdin")[:48]
