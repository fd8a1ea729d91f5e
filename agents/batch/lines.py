"""The lines of a batch, the ids of their sagas, and the pages in which Temporal keeps the lines."""

import hashlib
import json
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import timedelta
from functools import cached_property
from operator import not_
from typing import NamedTuple

from pydantic import Field
from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.common import RetryPolicy, WorkflowIDReusePolicy
from temporalio.exceptions import ApplicationError, WorkflowAlreadyStartedError

from countermand.saga.history.temporal_queries import StoredData, bounded_gather, if_found, read_start_input
from countermand.saga.model.types import ID_PATTERN, FrozenModel, JsonObject, Principal

PAGE = "page/"
"""``page/<digest>`` holds a page of a batch."""

PAGE_LINES = 200
PAGE_BYTES = 256_000
"""The limits of a page; the server rejects payloads above 2 MB, and warns above 512 KB."""


class BatchLine(FrozenModel):
    """One line of a batch, checked and masked.

    Attributes:
        number: Its number in the file, from 1.
        id: Identifies the request. By default it is made from the request, and from how often that occurs above.
        text: The message to the agent.
        model: The model, in place of the batch's.
        max_attempts: The most attempts at each tool call.
        user: The user on whose behalf it runs, in place of the batch's.
        configurable: Values for the graph's ``config["configurable"]``.
        context: Values for the graph's runtime context.
    """

    number: int = Field(ge=1)
    id: str = Field(pattern=ID_PATTERN)
    text: str
    model: str | None = None
    max_attempts: int | None = None
    user: str | None = Field(default=None, pattern=ID_PATTERN, exclude_if=not_)
    configurable: JsonObject = Field(default={}, exclude_if=not_)
    context: JsonObject = Field(default={}, exclude_if=not_)

    def principal_in(self, batch: Principal) -> Principal:
        """For whom the line acts, in a batch that this principal has started."""
        return batch.model_copy(update={"user": self.user or batch.user})

    @property
    def request(self) -> tuple[object, ...]:
        """What the line asks for, and for whom. If that changes, it is another request."""
        return self.text, self.user, *sorted(self.configurable.items()), None, *sorted(self.context.items())

    @property
    def configured(self) -> tuple[object, ...]:
        """Which of its user and its configuration a line has. That depends only on the options of its command."""
        return self.user is not None, sorted(self.configurable), sorted(self.context)

    @property
    def request_digest(self) -> str:
        """The digest of the ``id`` and the ``request``, which the record of the line's saga keeps."""
        return hashlib.sha256(json.dumps([self.id, self.request]).encode()).hexdigest()

    @property
    def content(self) -> tuple[object, ...]:
        """The request, and how it is run. Lines with the same id must have the same content."""
        return self.request, self.model, self.max_attempts


def saga_id(batch: str, line: BatchLine, attempt: int) -> str:
    """The id of a line's saga. Every attempt has its own, because a saga id is never used twice."""
    return f"{batch}/{line.id}" if attempt == 1 else f"{batch}/{line.id}/{attempt}"


def parse_saga_id(saga: str) -> tuple[str, int] | None:
    """The line's id and the attempt in an id that ``saga_id`` has made; None for any other id."""
    match saga.split("/"):
        case [_, line_id]:
            return line_id, 1
        case [_, line_id, attempt] if attempt.isdecimal():
            return line_id, int(attempt)
        case _:
            return None


# The lines of a batch in pages that Temporal keeps, so that every worker can read them.
#
# A page is the input of a workflow whose id is the digest of its content. So a page that is stored twice exists once,
# needs no shared disk, and is encrypted by the same payload codec as sagas. It is kept as long as the namespace retains
# closed workflows, like the sagas' own ledgers.


class BatchPage(FrozenModel):
    """Consecutive lines of a batch. No two batches share a page, so erasing one leaves the other whole."""

    batch: str
    lines: tuple[BatchLine, ...]

    @cached_property
    def workflow_id(self) -> str:
        """The workflow that keeps the page."""
        return f"{PAGE}{hashlib.sha256(self.model_dump_json().encode()).hexdigest()[:40]}"


class BatchPageRef(FrozenModel):
    """A stored page: its workflow, and the index of its first line in the batch, from 0."""

    workflow_id: str
    first: int


class BatchRef(FrozenModel):
    """A batch by reference: its id, how many lines it has, and where they are."""

    id: str = Field(pattern=ID_PATTERN)
    lines: int = Field(ge=1)
    pages: tuple[BatchPageRef, ...] = Field(min_length=1)


@activity.defn(name="read_page")
async def read_page(page: BatchPageRef) -> BatchPage:
    """Read a stored page."""
    stored = await if_found(read_start_input(activity.client(), page.workflow_id, BatchPage))
    if stored is None:
        raise ApplicationError("the lines of the batch are no longer stored: run its file again", non_retryable=True)
    return stored


async def fetch_page(page: BatchPageRef) -> BatchPage:
    """Read a stored page from workflow code."""
    return await workflow.execute_activity(
        read_page,
        page,
        start_to_close_timeout=timedelta(seconds=10),
        retry_policy=RetryPolicy(maximum_interval=timedelta(seconds=5)),
    )


# Storing a batch's lines in Temporal, and loading them.


class PagedBatch(NamedTuple):
    """A batch's pages, and the reference by which a batch workflow finds them once they are stored."""

    ref: BatchRef
    pages: list[BatchPage]


def split_into_pages(batch_id: str, lines: Iterable[BatchLine]) -> PagedBatch:
    """Divide a batch's lines into pages. This stores nothing; ``store_pages`` does."""
    pages = list(_pages(batch_id, lines))
    refs: list[BatchPageRef] = []
    first = 0
    for page in pages:
        refs.append(BatchPageRef(workflow_id=page.workflow_id, first=first))
        first += len(page.lines)
    return PagedBatch(BatchRef(id=batch_id, lines=first, pages=tuple(refs)), pages)


async def store_pages(client: Client, pages: Iterable[BatchPage], *, task_queue: str) -> None:
    """Store pages, which needs no worker. Those that are already stored stay as they are."""

    async def store(page: BatchPage) -> None:
        # A workflow that exists already has the same content, since its id is the digest of that.
        with suppress(WorkflowAlreadyStartedError):
            await client.start_workflow(
                StoredData.run,
                page,
                id=page.workflow_id,
                task_queue=task_queue,
                id_reuse_policy=WorkflowIDReusePolicy.REJECT_DUPLICATE,
            )

    await bounded_gather(store, pages)


async def load_lines(client: Client, batch: BatchRef) -> list[BatchLine]:
    """All lines of a stored batch.

    Raises:
        RPCError: They are no longer stored, or Temporal does not respond.
    """
    pages = await bounded_gather(lambda page: read_start_input(client, page.workflow_id, BatchPage), batch.pages)
    return [line for page in pages for line in page.lines]


def _pages(batch_id: str, lines: Iterable[BatchLine]) -> Iterator[BatchPage]:
    page: list[BatchLine] = []
    size = 0
    for line in lines:
        line_size = len(line.model_dump_json().encode())
        is_full = len(page) == PAGE_LINES or size + line_size > PAGE_BYTES
        if page and is_full:
            yield BatchPage(batch=batch_id, lines=tuple(page))
            page = []
            size = 0
        page.append(line)
        size += line_size
    if page:
        yield BatchPage(batch=batch_id, lines=tuple(page))
