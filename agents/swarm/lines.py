"""The lines of a batch, the pages in which Temporal keeps them, and their results.

A result includes the money that the line has moved. A tool declares its part in that with ``Monitoring(money=...)``: a
*hold* only reserves money, a *capture* takes it, and a *refund* returns it.
"""

import hashlib
import json
import re
from collections import Counter, deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import timedelta
from typing import NamedTuple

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
from countermand.saga.model.options import MoneyMove
from countermand.saga.model.policy import Money
from countermand.saga.model.reports import Compensation, StepReport
from countermand.saga.model.tool import ToolSpec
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


class PagedBatch(NamedTuple):
    """A batch's pages, and the reference by which a swarm finds them once they are stored."""

    ref: BatchRef
    pages: list[Page]


def split_into_pages(batch_id: str, lines: Iterable[Line]) -> PagedBatch:
    """Divide a batch's lines into pages. This stores nothing; ``store_pages`` does."""
    pages = list(_pages(batch_id, lines))
    refs: list[PageRef] = []
    first = 0
    for page in pages:
        refs.append(PageRef(workflow_id=page.workflow_id, first=first))
        first += len(page.lines)
    return PagedBatch(BatchRef(id=batch_id, lines=first, pages=tuple(refs)), pages)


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
            # The page's workflow has completed earlier, and its id is the digest of the same content.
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
        is_full = len(page) == PAGE_LINES or size + line_size > PAGE_BYTES
        if page and is_full:
            yield Page(batch=batch_id, lines=tuple(page))
            page = []
            size = 0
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
    reason = ""
    if cause:
        # Without their ids and times, the messages of lines that fail for one reason are equal. A swarm compares them,
        # and pauses itself after many equal ones in a row.
        reason = _NUMBERED.sub("…", as_one_line(without_detail(cause.message)))
    return LineEnd(state=result.ending, reason=reason, taken=taken, returned=returned)


class MoneyMoved(NamedTuple):
    """What a saga has taken from its customer, and how much it has returned by refunds and undos."""

    taken: Amounts
    returned: Amounts


def money_moved(result: TurnResult, tools: Toolset) -> MoneyMoved:
    """Return the money that a saga took and the money that it returned, by its tools' ``money`` declarations."""
    payments = _Payments(result, tools)
    for step in result.saga.steps:
        # A repeated step has only got the result of an earlier call.
        if not step.repeated:
            payments.add(step)
    return MoneyMoved(dict(payments.taken), dict(payments.returned))


class _Payments:
    """Adds up the money of a saga's steps. A report has no amounts, so they come from the turn's tool messages."""

    def __init__(self, result: TurnResult, tools: Toolset) -> None:
        self.taken = Counter[str]()
        self.returned = Counter[str]()

        # By the name of each tool that moves money: its kind of move, and the amounts that no step has claimed yet.
        self._moves: dict[str, MoneyMove] = {}
        for step in result.saga.steps:
            tool = tools.find(step.tool)
            if tool and tool.monitoring.money:
                self._moves[step.tool] = tool.monitoring.money
        self._amounts = {name: deque(_amounts(result, tools.named(name))) for name in self._moves}

        holding_tools = [name for name, move in self._moves.items() if move == "hold"]
        held = [amount for name in holding_tools for amount in self._amounts[name]]
        self._last_held = held[-1] if held else None
        self._is_hold_undone = any(
            step.tool in holding_tools and step.compensation is Compensation.DONE for step in result.saga.steps
        )

    def add(self, step: StepReport) -> None:
        """Count the saga's next step."""
        move = self._moves.get(step.tool)
        if move == "capture":
            self._add_capture(step)
        elif move == "refund":
            self._add_refund(step)

    def _add_capture(self, step: StepReport) -> None:
        is_undone = step.compensation is Compensation.DONE
        # Say a capture has timed out, so it has no result with an amount. If it was undone, it counts as having taken
        # the amount of the saga's last hold.
        has_taken = step.outcome is Outcome.DONE or is_undone
        amount = self._claim_amount(step) or self._last_held
        if amount is None or not has_taken:
            return
        self.taken[amount.currency] += amount.amount

        # If the capture's own undo has failed, the undo of its hold may still have returned the money.
        is_returned_by_hold = step.compensation is Compensation.FAILED and self._is_hold_undone
        if is_undone or is_returned_by_hold:
            self.returned[amount.currency] += amount.amount

    def _add_refund(self, step: StepReport) -> None:
        amount = self._claim_amount(step)
        # A refund that was itself undone has returned nothing.
        if amount is not None and step.compensation is not Compensation.DONE:
            self.returned[amount.currency] += amount.amount

    def _claim_amount(self, step: StepReport) -> Money | None:
        """Take the next amount of a step's tool. Only the steps that are done have a result, in the same order."""
        amounts = self._amounts[step.tool]
        if step.outcome is Outcome.DONE and amounts:
            return amounts.popleft()
        return None


def _amounts(result: TurnResult, tool: ToolSpec) -> list[Money]:
    """The amounts in a tool's results, in the order of its calls."""
    if tool.outbox:
        # An outbox tool's call is queued, and runs only at the commit. So its message does not have its result.
        return []
    # The declaration of a tool that moves money requires exactly one field of type ``Money`` in its result.
    (field,) = tool.money_fields
    amounts: list[Money] = []
    for message in result.messages:
        if isinstance(message, ToolMessage) and message.name == tool.name and message.status == "success":
            # An application's graph may have rewritten the message.
            with suppress(ValueError, LookupError, TypeError):
                amounts.append(Money.model_validate(json.loads(message.text)[field]))
    return amounts


async def end_if_closed(client: Client, saga_id: str) -> LineEnd | None:
    """How a line ended; None while its saga runs.

    Raises:
        RPCError: The saga does not exist, or Temporal does not respond.
    """
    handle = client.get_workflow_handle_for(GraphTurn.run, saga_id)
    description = await handle.describe()
    if description.close_time is None:
        return None
    try:
        return end_of(await handle.result(), tools_of(client))
    except WorkflowFailureError:
        # A saga that rolls back still returns a result. A workflow without one counts as terminated.
        return TERMINATED


@activity.defn(name="read_end")
async def read_end(saga_id: str) -> LineEnd:
    """Return the outcome of a line that an earlier swarm run started. Raises a retryable error while its saga runs."""
    end = await end_if_closed(activity.client(), saga_id)
    if end is None:
        # Temporal's retries do the polling. ``BENIGN`` keeps this expected error out of its warnings and metrics.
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
