"""The lines of a batch, the pages in which Temporal keeps them, and their results."""

import hashlib
import json
import re
from collections import Counter, deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import timedelta

from langchain_core.messages import ToolMessage
from pydantic import Field
from temporalio import activity, workflow
from temporalio.client import Client, WorkflowFailureError
from temporalio.common import RetryPolicy, WorkflowIDConflictPolicy, WorkflowIDReusePolicy
from temporalio.exceptions import ApplicationError, ApplicationErrorCategory, WorkflowAlreadyStartedError

from countermand.agents.turn.ending import Ending
from countermand.agents.turn.messages import TurnResult
from countermand.agents.turn.workflow import GraphTurn
from countermand.saga.history.requests import StoredData, bounded_gather, if_found, read_start_input
from countermand.saga.model.masking import Masked
from countermand.saga.model.policy import Money
from countermand.saga.model.reports import Compensation
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.toolset import Toolset, tools_of
from countermand.saga.model.types import ID_PATTERN, Frozen, Outcome
from countermand.saga.model.wording import as_one_line, without_detail

PAGE = "page/"
"""``page/<digest>`` holds a page of a batch."""

PAGE_LINES = 200
PAGE_BYTES = 256_000
"""The limits of a page; the server rejects payloads above 2 MB, and warns above 512 KB."""

_NUMBERED = re.compile(r"[\w-]*\d[\w.-]*")
"""A word with a digit, such as a request's id or a time."""

Amounts = dict[str, int]
"""Minor units by currency."""


class Line(Frozen):
    """One line of a batch, checked. ``number`` counts the file's lines from 1; ``id`` identifies the request.

    The id of a line that gives none is made from its text, and from how many lines above it have the same text.
    """

    number: int = Field(ge=1)
    id: str = Field(pattern=ID_PATTERN)
    text: Masked
    model: str | None = None
    max_attempts: int | None = None

    @property
    def content(self) -> tuple[object, ...]:
        """Everything that the line requests; lines with the same id must have the same content."""
        return self.text, self.model, self.max_attempts


def saga_id(batch: str, line: Line, attempt: int) -> str:
    """The id of a line's saga. Every attempt has its own, because a saga id is never used twice."""
    return f"{batch}/{line.id}" if attempt == 1 else f"{batch}/{line.id}/{attempt}"


# The lines of a batch in pages that Temporal keeps, so that every worker can read them.
#
# A page is the input of a workflow whose id is the digest of its content. So a page that is stored twice exists once,
# needs no shared disk, and is encrypted by the same payload codec as sagas. It is kept as long as the namespace retains
# closed workflows, like the sagas' own ledgers.


class Page(Frozen):
    """Consecutive lines of a batch. No two batches share a page, so erasing one leaves the other whole."""

    batch: str
    lines: tuple[Line, ...]

    @property
    def workflow_id(self) -> str:
        """The workflow that keeps the page."""
        return f"{PAGE}{hashlib.sha256(self.model_dump_json().encode()).hexdigest()[:40]}"


class PageRef(Frozen):
    """A stored page: its workflow, and the place of its first line in the batch, from 0."""

    workflow_id: str
    first: int


class BatchRef(Frozen):
    """A batch by reference: its id, how many lines it has, and where they are."""

    id: str = Field(pattern=ID_PATTERN)
    lines: int = Field(ge=1)
    pages: tuple[PageRef, ...] = Field(min_length=1)


@activity.defn(name="read_page")
async def read_page(page: PageRef) -> Page:
    """Read a stored page."""
    stored = await if_found(read_start_input(activity.client(), page.workflow_id, Page))
    if stored is None:
        raise ApplicationError("the lines of the batch are no longer stored: run its file again", non_retryable=True)
    return stored


async def fetch_page(page: PageRef) -> Page:
    """Read a stored page from workflow code."""
    return await workflow.execute_activity(
        read_page,
        page,
        start_to_close_timeout=timedelta(seconds=10),
        retry_policy=RetryPolicy(maximum_interval=timedelta(seconds=5)),
    )


# Storing a batch's lines in Temporal, and loading them.


def split_into_pages(batch_id: str, lines: Iterable[Line]) -> tuple[BatchRef, list[Page]]:
    """The reference to a batch, and its pages; ``store_pages`` stores them."""
    pages = list(_pages(batch_id, lines))
    refs: list[PageRef] = []
    first = 0
    for page in pages:
        refs.append(PageRef(workflow_id=page.workflow_id, first=first))
        first += len(page.lines)
    return BatchRef(id=batch_id, lines=first, pages=tuple(refs)), pages


async def store_pages(client: Client, pages: Iterable[Page], *, task_queue: str) -> None:
    """Store pages; those that are already stored stay as they are."""

    async def store(page: Page) -> None:
        try:
            await client.execute_workflow(
                StoredData.run,
                page,
                id=page.workflow_id,
                task_queue=task_queue,
                id_reuse_policy=WorkflowIDReusePolicy.ALLOW_DUPLICATE_FAILED_ONLY,
                id_conflict_policy=WorkflowIDConflictPolicy.USE_EXISTING,
            )
        except WorkflowAlreadyStartedError:
            return

    await bounded_gather(store, pages)


async def load_lines(client: Client, batch: BatchRef) -> list[Line]:
    """All lines of a stored batch.

    Raises:
        RPCError: They are no longer stored, or Temporal does not respond.
    """
    pages = await bounded_gather(lambda page: read_start_input(client, page.workflow_id, Page), batch.pages)
    return [line for page in pages for line in page.lines]


def _pages(batch_id: str, lines: Iterable[Line]) -> Iterator[Page]:
    page: list[Line] = []
    size = 0
    for line in lines:
        line_size = len(line.model_dump_json().encode())
        if page and (len(page) == PAGE_LINES or size + line_size > PAGE_BYTES):
            yield Page(batch=batch_id, lines=tuple(page))
            page, size = [], 0
        page.append(line)
        size += line_size
    if page:
        yield Page(batch=batch_id, lines=tuple(page))


# The result of a batch's line: how its saga ended, and the money it moved.


class LineEnd(Frozen):
    """How a line ended, and the money it moved. ``taken`` is the gross amount, before ``returned`` is subtracted.

    ``reason`` is why it has failed, without the numbers and ids in which lines differ; empty if it has not failed.
    """

    state: Ending
    reason: str = ""
    taken: Amounts = Field(default={})
    returned: Amounts = Field(default={})


TERMINATED = LineEnd(state=Ending.NEEDS_ATTENTION)
"""The end of a line whose workflow was terminated: recovery undoes it, and the batch's report reads its outcome."""


def end_of(result: TurnResult, tools: Toolset) -> LineEnd:
    """How a line ended, from its saga's result."""
    taken, returned = money_moved(result, tools)
    cause = result.saga.cause
    reason = _NUMBERED.sub("…", as_one_line(without_detail(cause.message))) if cause else ""
    return LineEnd(state=result.ending, reason=reason, taken=taken, returned=returned)


def money_moved(result: TurnResult, tools: Toolset) -> tuple[Amounts, Amounts]:
    """Return the money that a saga took and the money that it returned, by its tools' ``money`` declarations.

    A capture without a known result took the held amount if its undo had something to refund. If the refund of a
    capture failed, the undo of its hold may still have returned the money.
    """
    moves = {
        step.tool: tool.monitoring.money
        for step in result.saga.steps
        if (tool := tools.find(step.tool)) and tool.monitoring.money
    }
    amounts = {name: deque(_amounts(result, tools.named(name))) for name in moves}
    held = next((amounts[name][-1] for name in reversed(moves) if moves[name] == "hold" and amounts[name]), None)
    hold_undone = any(
        moves.get(step.tool) == "hold" and step.compensation is Compensation.DONE for step in result.saga.steps
    )
    taken, returned = Counter[str](), Counter[str]()
    for step in result.saga.steps:
        move = moves.get(step.tool)
        undone = step.compensation is Compensation.DONE
        done = step.outcome is Outcome.DONE
        if move is None or move == "hold" or step.repeated:
            continue
        amount = amounts[step.tool].popleft() if done and amounts[step.tool] else None
        if move == "refund":
            if amount is not None and not undone:
                returned[amount.currency] += amount.amount
            continue
        amount = amount or held
        if amount is None or not (done or undone):
            continue
        taken[amount.currency] += amount.amount
        if undone or (step.compensation is Compensation.FAILED and hold_undone):
            returned[amount.currency] += amount.amount
    return dict(taken), dict(returned)


def _amounts(result: TurnResult, tool: AnyTool) -> list[Money]:
    """The amounts in a tool's results, in the order of its calls."""
    if tool.outbox:
        return []
    (field,) = tool.money_fields
    results = [message for message in result.messages if isinstance(message, ToolMessage) and message.name == tool.name]
    amounts: list[Money] = []
    for message in results:
        # An application's graph may have rewritten the message.
        with suppress(ValueError, LookupError, TypeError):
            amounts += [Money.model_validate(json.loads(message.text)[field])] if message.status == "success" else []
    return amounts


async def end_if_closed(client: Client, saga_id: str) -> LineEnd | None:
    """How a line ended; None while its saga runs.

    Raises:
        RPCError: The saga does not exist, or Temporal does not respond.
    """
    handle = client.get_workflow_handle_for(GraphTurn.run, saga_id)
    if (await handle.describe()).close_time is None:
        return None
    try:
        return end_of(await handle.result(), tools_of(client))
    except WorkflowFailureError:
        return TERMINATED


@activity.defn(name="read_end")
async def read_end(saga_id: str) -> LineEnd:
    """Return the outcome of a line that an earlier swarm run started. Raises a retryable error while its saga runs."""
    end = await end_if_closed(activity.client(), saga_id)
    if end is None:
        raise ApplicationError(
            f"{saga_id} is still running",
            next_retry_delay=timedelta(milliseconds=500),
            category=ApplicationErrorCategory.BENIGN,
        )
    return end


async def wait_for_end(saga_id: str) -> LineEnd:
    """Wait, in workflow code, for the end of a line that an earlier run of the swarm started."""
    return await workflow.execute_activity(
        read_end,
        saga_id,
        start_to_close_timeout=timedelta(seconds=10),
        retry_policy=RetryPolicy(maximum_interval=timedelta(seconds=5)),
    )
