"""The list of batches, as the command line and the page both show it: the newest first, in pages."""

from contextlib import suppress
from datetime import datetime

from temporalio.client import Client

from countermand.agents.batch import client as batches
from countermand.agents.batch.state import BatchStatus
from countermand.agents.batch.store import BatchNotFound, load_states
from countermand.application.lists import Page
from countermand.saga.model.ids import application_of
from countermand.saga.model.types import FrozenModel


class ListedBatch(FrozenModel):
    """A batch in a list. One of release 0.6 has no time."""

    status: BatchStatus
    user: str | None
    application: str
    started: datetime | None


async def find_batches(client: Client, tenant: str, limit: int) -> Page[ListedBatch]:
    """List a tenant's batches."""
    states = await load_states(client, tenant)
    states.sort(key=lambda state: state.created.timestamp() if state.created else 0, reverse=True)

    listed: list[ListedBatch] = []
    for state in states[:limit]:
        # It may have been erased since it was listed.
        with suppress(BatchNotFound):
            listed.append(
                ListedBatch(
                    status=await batches.status(client, state.id),
                    user=state.settings.principal.user,
                    application=application_of(state.task_queue),
                    started=state.created,
                )
            )
    return Page(listed, has_more=len(states) > limit)
