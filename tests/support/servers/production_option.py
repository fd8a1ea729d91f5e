"""``pytest --production``: ``temporal_local`` and ``simulated_settings`` use the production profile's servers.

``make test-production`` names the tests that this is for. Others open SQLite's files, or expect current lists.
"""

import asyncio
import os
import uuid
from collections.abc import AsyncGenerator, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from datetime import timedelta

import psycopg
import pytest
from anyio.from_thread import start_blocking_portal
from temporalio.client import Client
from temporalio.plugin import SimplePlugin

from countermand import Toolset
from countermand.saga.audit.database import LOG_SCHEMA
from countermand.saga.records.shared_database import SharedDatabase
from countermand.saga.recovery.namespace import register_search_attributes
from countermand.saga.storage.database import open_database
from tests.support.plans import PlansPlugin
from tests.support.servers.namespaces import new_namespace
from tests.support.servers.postgres import dsn
from tests.support.servers.production import managed_postgresql, managed_temporal

_TEMPORAL_HOST = "TEST_PRODUCTION_TEMPORAL"
_DATABASE_PORT = "TEST_PRODUCTION_DATABASE"


@pytest.fixture(scope="session", autouse=True)
def _production_servers(tmp_path_factory: pytest.TempPathFactory) -> Generator[None]:
    """Run the servers. Their proxies get a thread, because a sync test blocks the tests' event loop."""
    folder = tmp_path_factory.mktemp("production")
    with (
        start_blocking_portal() as portal,
        portal.wrap_async_context_manager(managed_temporal(folder, has_operator_api=True)) as temporal,
        portal.wrap_async_context_manager(managed_postgresql(folder)) as database,
    ):
        os.environ[_TEMPORAL_HOST] = f"127.0.0.1:{temporal.port}"
        os.environ[_DATABASE_PORT] = str(database.proxy.port)
        yield


def new_namespace_settings() -> dict[str, str]:
    """The fields of ``Settings`` that name a new namespace and new databases."""
    with ThreadPoolExecutor(1) as thread:
        client = thread.submit(asyncio.run, _connect(PlansPlugin(Toolset()))).result()
    return {
        "temporal_host": os.environ[_TEMPORAL_HOST],
        "namespace": client.namespace,
        "audit_database": _new_database(),
        "audit_salts": _new_database(),
    }


@asynccontextmanager
async def temporal_local(plugin: PlansPlugin) -> AsyncGenerator[Client]:
    """A client of a new namespace, with its locks in a new database."""
    engine = open_database(_new_database(), LOG_SCHEMA, create=True)
    yield await _connect(plugin, SimplePlugin("database", interceptors=[SharedDatabase(lambda: engine)]))
    engine.dispose()


async def _connect(*plugins: SimplePlugin) -> Client:
    default = await Client.connect(os.environ[_TEMPORAL_HOST], plugins=plugins)
    client = await new_namespace(default, retention=timedelta(days=7))
    await register_search_attributes(client)
    return client


def _new_database() -> str:
    port = int(os.environ[_DATABASE_PORT])
    name = f"test_{uuid.uuid4().hex}"
    with psycopg.connect(dsn(port), autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {name}".encode())
    return dsn(port, name)
