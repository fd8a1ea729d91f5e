"""The shop on database servers."""

import os
from collections.abc import AsyncGenerator
from pathlib import Path

import psycopg
import pytest

from tests.integration.tools.sql.conftest import shop
from tests.support.postgres import dsn, serve_postgresql

__all__ = ["shop"]

MYSQL = os.environ.get("COUNTERMAND_TEST_MYSQL")
"""The URL of an empty MySQL or MariaDB database, for which there is no server in a wheel."""


@pytest.fixture(scope="package")
async def postgresql_port() -> AsyncGenerator[int]:
    async with serve_postgresql() as port:
        yield port


@pytest.fixture(params=["postgresql", *(["mysql"] if MYSQL else [])])
def url(request: pytest.FixtureRequest, postgresql_port: int, tmp_path: Path) -> str:
    """An empty database."""
    if request.param == "mysql":
        return str(MYSQL)
    name = f"shop_{tmp_path.name}".lower()
    with psycopg.connect(dsn(postgresql_port), autocommit=True) as connection:
        connection.execute(f'CREATE DATABASE "{name}"'.encode())
    return dsn(postgresql_port, name).replace("postgresql://", "postgresql+psycopg://")
