"""The list of orders, which are the sagas with effects, and its overview."""

from pydantic import JsonValue
from temporalio.client import Client

from countermand.saga.model.types import Principal
from countermand.saga.records.lines import Search
from countermand.saga.records.listing import read_overview, search_sagas
from countermand.servers.access.users import Permission, account_named
from countermand.servers.web.live import Table
from countermand.servers.web.site import Call
from countermand.servers.web.views import as_json


async def search(call: Call, given: Search) -> JsonValue:
    """A page of the sagas that the user may see."""
    return await _page(call.site.client, call.user.scope(Permission.VIEW), given, with_errors=call.user.sees_errors)


async def follow(client: Client, scope: Principal, given: Search, table: Table, *, with_errors: bool) -> None:
    """The same page, as a topic."""
    table.put("sagas", await _page(client, scope, given, with_errors=with_errors))


async def overview(client: Client, scope: Principal, table: Table) -> None:
    """The numbers for the tiles and the charts."""
    table.put("overview", as_json(await read_overview(client, scope)))


async def _page(client: Client, scope: Principal, given: Search, *, with_errors: bool) -> JsonValue:
    """``next`` has the parameters of the following page, if there is one."""
    changes = {"limit": given.limit + 1, "user": account_named(given.user) if given.user else None}
    lines = await search_sagas(client, scope, given.model_copy(update=changes))
    if not with_errors:
        lines = [line.model_copy(update={"cause": line.cause and line.cause.for_customer(line.id)}) for line in lines]
    last = lines[-2] if len(lines) > given.limit else None
    return {
        "sagas": [line.model_dump(mode="json", exclude={"terms"}) for line in lines[: given.limit]],
        "next": {"after": last.started.isoformat(), "after_id": last.id} if last else None,
    }
