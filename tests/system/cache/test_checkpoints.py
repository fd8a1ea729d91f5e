"""The checkpointer of served graphs, on PostgreSQL."""

from tests.integration.cache.test_checkpoints import assert_compacts, assert_conforms
from tests.support.servers.postgres import USER, serve_postgresql


async def test_it_passes_langgraphs_conformance_suite_and_compacts_threads() -> None:
    async with serve_postgresql() as port:
        database = f"postgresql+psycopg://{USER}@127.0.0.1:{port}/postgres"
        await assert_conforms(database)
        assert_compacts(database)
