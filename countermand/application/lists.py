"""The list of sagas, as the command line and the page both show it: the newest first, in pages."""

from collections.abc import Iterable
from typing import NamedTuple

from temporalio.client import Client

from countermand.agents.batch.lines import account_of, line_id_of
from countermand.saga.model.access import Scope
from countermand.saga.model.ids import application_of
from countermand.saga.model.types import JsonObject
from countermand.saga.records.listing import search_sagas
from countermand.saga.records.search import SagaListItem, SagaQuery


class Page[T](NamedTuple):
    """The first items of a list."""

    items: list[T]
    has_more: bool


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
