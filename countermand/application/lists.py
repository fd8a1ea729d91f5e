"""The list of sagas, as the command line and the page both show it: the newest first, in pages."""

from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

from temporalio.client import Client

from countermand.agents.batch.lines import account_of, line_id_of
from countermand.agents.batch.store import load_states
from countermand.saga.model.access import Scope, stored_tenant
from countermand.saga.model.errors import NoDatabase
from countermand.saga.model.ids import application_of, short_reference
from countermand.saga.model.types import JsonObject, Principal
from countermand.saga.records.facts import SagaFacts
from countermand.saga.records.listing import search_sagas
from countermand.saga.records.money import SagaMoney
from countermand.saga.records.search import SagaListItem, SagaQuery
from countermand.saga.records.words import words_in


class Page[T](NamedTuple):
    """The first items of a list."""

    items: list[T]
    has_more: bool


async def find_sagas(
    client: Client, scope: Scope | None, search: SagaQuery, accounts: Iterable[str] = ()
) -> Page[SagaListItem]:
    """Search the sagas within a scope, or of all tenants. The search's text may also stand for these ``accounts``."""
    search = search.model_copy(update={"limit": search.limit + 1})
    readings: list[SagaQuery] = []
    if text := search.text:
        # A batch keeps a line's id, or a user's e-mail address, in a form that fits into an id.
        aliases = [line_id_of(text), account_of(text), *accounts]
        if (digits := "".join(words_in(text))).isdecimal():
            # The index has a saga's ``short_reference`` without its dashes.
            aliases.append(digits)
        readings += [search.model_copy(update={"text": alias}) for alias in aliases]
        for rest, batches in (await _batches_named_in(client, scope, text)).items():
            readings.append(search.model_copy(update={"text": rest, "batches": tuple(batches)}))
    found = await search_sagas(client, scope, search, *readings)
    return Page(found[: search.limit - 1], has_more=len(found) == search.limit)


async def _batches_named_in(client: Client, scope: Scope | None, text: str) -> dict[str, list[str]]:
    """Find the batches whose titles have words of a text, by the rest of the text. Only staff see titles.

    A title is in no index, so it is gone as soon as its batch is erased.
    """
    if isinstance(scope, Principal):
        return {}
    by_rest = defaultdict[str, list[str]](list)
    words = words_in(text)
    with suppress(NoDatabase):
        for batch in await load_states(client, scope and stored_tenant(scope)):
            title = words_in(batch.settings.title)
            if not set(title).isdisjoint(words):
                by_rest[" ".join(word for word in words if word not in title)].append(batch.id)
    return by_rest


def as_listed(saga: SagaListItem) -> JsonObject:
    """A list item as JSON, without what only serves the search. ``failure`` is what has failed last."""
    fields = saga.model_dump(mode="json", exclude={"terms", "execution", "task_queue", "is_superseded", "is_resumed"})
    facts = saga.facts or SagaFacts(ending=saga.state, money=SagaMoney(is_incomplete=True))
    return {
        **fields,
        "id": saga.name,
        "reference": short_reference(saga.id),
        "application": application_of(saga.task_queue),
        "ending": saga.ending,
        "said": facts.said,
        "failure": facts.failures[-1].model_dump(mode="json") if facts.failures else None,
        "amounts": facts.money.model_dump(mode="json")["amounts"],
        "has_unknown_amount": facts.money.is_incomplete,
    }
