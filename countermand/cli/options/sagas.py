"""What the commands about sagas share: ids, the operator, code by name, and a client that can read histories."""

import getpass
import re
from collections.abc import AsyncGenerator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import cache, partial
from pathlib import Path
from typing import Annotated, NamedTuple

from cyclopts import Parameter, validators
from temporalio.client import Client

from countermand.cli.options.graphs import configured_application
from countermand.cli.terminal.console import (
    USAGE,
    CommandError,
    as_usage_error,
    print_progress,
)
from countermand.runtime.client import connect
from countermand.runtime.embedded import use_servers
from countermand.runtime.embedded.connect import find_servers
from countermand.runtime.embedded.endpoints import ServerEndpoints, ServersAlreadyRunning
from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.ids import queue_of_batches
from countermand.saga.model.reports import ApprovalRequest
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import ID_PATTERN
from countermand.saga.model.user_accounts import checked_account_id, stored_name
from countermand.settings import Settings
from countermand.tools.builtin.toolset import BUILTIN
from countermand.tools.loading import import_named, load_tools

NEEDS_WORKER = (
    "Still waiting. This needs a process that has the saga's tools: your application, "
    "or 'countermand worker app:sagas'. On the embedded servers, you can pass --graph app:agent instead."
)

By = Annotated[str | None, Parameter(help="Who decided. Default: your account.")]
Limit = Annotated[int, Parameter(help="How many to list at most.", validator=validators.Number(gte=1, lte=10**6))]
SagaId = Annotated[str, Parameter(help="The saga's id, which is also its workflow id.")]


@asynccontextmanager
async def temporal_client(settings: Settings | None = None, tools: Toolset | None = None) -> AsyncGenerator[Client]:
    """A client for the configured or embedded servers. Histories refer to tools: by default those of the settings."""
    settings = settings or Settings()
    if tools is None:
        tools = configured_tools(settings)
    async with use_servers(settings, notify=print_progress) as endpoints:
        yield await connect(endpoints, settings=settings, tools=tools)


class InspectionClient(NamedTuple):
    """A client for a command that only reads. Without ``has_workers``, queries get no response."""

    client: Client
    has_workers: bool


@asynccontextmanager
async def reading_client() -> AsyncGenerator[InspectionClient]:
    """Like ``temporal_client``, but starts only Temporal if no embedded servers run. So no saga or batch continues."""
    settings = Settings()
    # Importing an application takes seconds, and most reading needs none of its tools.
    load_once = cache(partial(configured_tools, settings))
    tools = Toolset(recorded=lambda name: load_once().find(name))
    async with AsyncExitStack() as stack:
        alone = await _temporal_unless_running(settings, stack) if settings.embedded else None
        endpoints = alone or await stack.enter_async_context(use_servers(settings, notify=print_progress))
        yield InspectionClient(await connect(endpoints, settings=settings, tools=tools), has_workers=alone is None)


async def _temporal_unless_running(settings: Settings, stack: AsyncExitStack) -> ServerEndpoints | None:
    """Start the embedded Temporal server by itself; or return None, and keep the running servers from stopping."""
    from countermand.runtime.embedded.servers import temporal_alone  # noqa: PLC0415 - it loads Redis's client

    while (lease := await find_servers(settings.state_folder)) is None:
        # Another command may be faster.
        with suppress(ServersAlreadyRunning):
            return await stack.enter_async_context(temporal_alone(settings))
    stack.callback(lease.writer.close)
    return None


def configured_tools(settings: Settings) -> Toolset:
    """The built-in tools, and those of the application that the settings name."""
    loaded = configured_application(settings)
    return Toolset(BUILTIN, loaded.sagas.tools) if loaded else load_tools()


def own_queues(settings: Settings) -> list[str]:
    """The task queues on which the sagas of that application run: its own, and that of its batches."""
    loaded = configured_application(settings)
    queue = loaded.sagas.task_queue if loaded else settings.task_queue
    return [queue, queue_of_batches(queue)]


def checked_id(option: str, value: str) -> str:
    """Return the value of an option that becomes part of ids. Raises ``CommandError`` if ids may not contain it."""
    if not re.fullmatch(ID_PATTERN, value):
        raise CommandError(f"{option} {value!r:.80}: use 1 to 64 letters, digits, dots, underscores or dashes", USAGE)
    return value


def checked_account(option: str, value: str) -> str:
    """Return the value of an option that names a user or a tenant. Raises ``CommandError`` if it can't."""
    with as_usage_error(ValueError, f"{option} {value!r}"):
        return checked_account_id(value)


def who_decides(by: str | None) -> str:
    """The stored name for ``--by``, or else that of the user who runs the command."""
    return stored_name(checked_account("--by", by or getpass.getuser()))


def how_to_grant(request: ApprovalRequest) -> str:
    """The command that grants the approval from another terminal."""
    return f"countermand approvals grant {request.id}"


def check_output_folder(path: Path, option: str = "--output") -> None:
    """Raise ``CommandError`` unless the folder of the file that an option names exists."""
    if not path.parent.is_dir():
        raise CommandError(
            f"{option}: the folder {path.parent} does not exist: create it, or choose another file", USAGE
        )


def local_user() -> str:
    """The login name of the user at the prompt, or "user" if that name can't be part of an id."""
    name = getpass.getuser()
    return name if re.fullmatch(ID_PATTERN, name) else "user"


def imported_function(option: str, name: str | None) -> Callable[[], object] | None:
    """The function that an option names, or None if the option is not given. Raises ``CommandError``."""
    if name is None:
        return None
    with as_usage_error(ToolDeclarationError):
        function: object = import_named(name, option)
    if not callable(function):
        raise CommandError(f"{option}: {name} is not a function", USAGE)
    return function
