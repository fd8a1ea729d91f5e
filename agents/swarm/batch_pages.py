"""The lines of a batch in pages that Temporal keeps, so that every worker can read them.

A page is the input of a workflow whose id is the digest of its content. So a page that is stored twice exists once,
needs no shared disk, and is encrypted by the same payload codec as sagas. It is kept as long as the namespace retains
closed workflows, like the sagas' own ledgers.
"""

import hashlib
from datetime import timedelta

from pydantic import Field
from temporalio import activity, workflow
from temporalio.common import RetryPolicy
from temporalio.exceptions import ApplicationError

from countermand.agents.swarm.line import Line
from countermand.saga.history.requests import if_found
from countermand.saga.history.start_input import read_start_input
from countermand.saga.model.types import ID_PATTERN, Frozen

PAGE = "page/"
"""``page/<digest>`` holds a page of a batch."""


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
