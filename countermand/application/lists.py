"""The lists of sagas and batches, as the command line and the page both show them: the newest first, in pages."""

from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime
from typing import Generic, NamedTuple, TypeVar

from temporalio.client import Client

from countermand.agents.batch import client as batches
from countermand.agents.batch.lines import account_of, line_id_of
from countermand.agents.batch.state import BatchStatus
from countermand.agents.batch.store import BatchNotFound, load_states
from countermand.saga.model.access import Scope
from countermand.saga.model.ids import application_of
from countermand.saga.model.types import FrozenModel, JsonObject
from countermand.saga.records.listing import search_sagas
from countermand.saga.records.search import SagaListItem, SagaQuery

T = TypeVar("T")


class Page(NamedTuple, Generic[T]):
    """The first items of a list."""

    items: list[T]
    has_more: bool


class ListedBatch(FrozenModel):
    """A batch in a list. One of release 0.6 has no time."""

    status: BatchStatus
    user: str | None
    application: str
    started: datetime | None


async def find_sagas(
    client: Client, scope: Scope | None, search: SagaQuery, accounts: Iterable[str] = ()
) -> Page[SagaListItem]:
    """Search the sagas within a scope, or of all tenants. The search's text may also stand for these ``accounts``."""
    # A batch keeps a line's id, or a user's e-mail address, in a form that fits into an id.
    aliases = [line_id_of(search.text), account_of(search.text), *accounts] if search.text else []
    found = await search_sagas(client, scope, search.model_copy(update={"limit": search.limit + 1}), *aliases)
    return Page(found[: search.limit], has_more=len(found) > search.limit)


def as_listed(saga: SagaListItem) -> JsonObject:
    """A list item as JSON, without what only serves the search."""
    fields = saga.model_dump(mode="json", exclude={"terms", "execution", "task_queue", "is_superseded", "is_resumed"})
    return {**fields, "id": saga.name, "application": application_of(saga.task_queue)}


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
