"""Storing a batch's lines in Temporal, and loading them; see ``batch_pages``."""

from collections.abc import Iterable, Iterator

from temporalio.client import Client
from temporalio.common import WorkflowIDConflictPolicy, WorkflowIDReusePolicy
from temporalio.exceptions import WorkflowAlreadyStartedError

from countermand.agents.swarm.batch_pages import BatchRef, Page, PageRef
from countermand.agents.swarm.line import Line
from countermand.saga.history.requests import bounded_gather
from countermand.saga.history.start_input import StoredData, read_start_input

PAGE_LINES = 200
PAGE_BYTES = 256_000
"""The limits of a page; the server rejects payloads above 2 MB, and warns above 512 KB."""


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
