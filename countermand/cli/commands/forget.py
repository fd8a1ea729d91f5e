"""``countermand forget``: erase a user's data."""

from contextlib import closing
from typing import Annotated

from cyclopts import Parameter

from countermand.agents.team.loading import load_tools
from countermand.cache.connection import Connection, ConnectionOptions
from countermand.cli.terminal.console import Json, print_json, print_progress, stdout
from countermand.runtime import erasure
from countermand.runtime.audit_log import open_checkpoints, salts_location
from countermand.runtime.client import connect
from countermand.runtime.embedded import use_servers
from countermand.saga.audit.salts import Salts
from countermand.saga.model.wording import counted
from countermand.servers.access.users import account_named
from countermand.settings import Settings


async def forget(
    user: Annotated[str, Parameter(help="The user's account, or their name at the identity provider.")],
    /,
    *,
    tenant: Annotated[str, Parameter(help="The user's tenant.")] = "default",
    json_output: Json = False,
) -> int:
    """Erase the user's conversations, batches and sagas; returns the exit code."""
    settings = Settings()
    async with (
        use_servers(settings, notify=print_progress) as endpoints,
        Connection(endpoints.redis_url, ConnectionOptions(budget=5)) as redis,
    ):
        client = await connect(endpoints, settings=settings, tools=load_tools(settings.tools))
        with (
            closing(Salts(salts_location(settings), create=False)) as salts,
            closing(open_checkpoints(settings)) as threads,
        ):
            erased = await erasure.forget(
                client, redis, salts, threads, user=account_named(user), tenant=account_named(tenant)
            )
    if json_output:
        print_json(erased.model_dump(mode="json"))
    elif erased.conversations or erased.batches or erased.sagas:
        stdout().print(
            f"Erased {counted(erased.conversations, 'conversation')}, {counted(erased.batches, 'batch file')} and "
            f"{counted(erased.sagas, 'saga')}. Temporal finishes deleting their histories in the background."
        )
    else:
        stdout().print(f"Nothing is stored about {user} in the tenant {tenant}.")
    return 0
