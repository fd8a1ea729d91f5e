"""The connections of the commands that hold or read conversations: ``chat``, ``web`` and ``cache serve``."""

from contextlib import AsyncExitStack, closing
from typing import NamedTuple

from temporalio.client import Client

from countermand.agents.chat.store import ConversationStore
from countermand.cache.connection import ConnectionOptions, RedisConnection
from countermand.cli.terminal.console import print_progress
from countermand.payloads.encryption import load_cipher
from countermand.runtime.client import connect
from countermand.runtime.databases import open_checkpoints
from countermand.runtime.embedded import ServerEndpoints, use_servers
from countermand.saga.model.toolset import Toolset
from countermand.settings import Settings


class Connections(NamedTuple):
    """The servers' addresses, a Temporal client that has the stored conversations, and the connection to Redis."""

    endpoints: ServerEndpoints
    client: Client
    redis: RedisConnection


async def open_connections(
    stack: AsyncExitStack,
    settings: Settings,
    *,
    tools: Toolset | None = None,
    redis_options: ConnectionOptions | None = None,
) -> Connections:
    """Connect to the configured or embedded servers, until the stack closes."""
    endpoints = await stack.enter_async_context(use_servers(settings, notify=print_progress))
    cipher = load_cipher(settings.state_folder)
    redis = await stack.enter_async_context(RedisConnection(endpoints.redis_url, redis_options, cipher=cipher))
    conversations = ConversationStore(stack.enter_context(closing(open_checkpoints(settings))))
    client = await connect(endpoints, settings=settings, tools=tools, conversations=conversations)
    return Connections(endpoints, client, redis)
