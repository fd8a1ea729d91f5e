"""The shop on every kind of database."""

import os
import sqlite3
from collections.abc import AsyncGenerator
from pathlib import Path

import psycopg
import pytest

from countermand.testing.databases import DatabaseUnderTest
from tests.support import sql_shop
from tests.support.postgres import dsn, serve_postgresql

MYSQL = os.environ.get("COUNTERMAND_TEST_MYSQL")
"""The URL of an empty MySQL or MariaDB database, for which there is no server in a wheel."""


@pytest.fixture(scope="package")
async def postgresql_port() -> AsyncGenerator[int]:
    async with serve_postgresql() as port:
        yield port


@pytest.fixture(params=["sqlite", "postgresql", *(["mysql"] if MYSQL else [])])
def url(request: pytest.FixtureRequest, postgresql_port: int, tmp_path: Path) -> str:
    """An empty database."""
    if request.param == "mysql":
        return str(MYSQL)
    if request.param == "sqlite":
        sqlite3.connect(tmp_path / "shop.db").close()
        return f"sqlite:///{tmp_path}/shop.db"
    name = f"shop_{tmp_path.name}".lower()
    with psycopg.connect(dsn(postgresql_port), autocommit=True) as connection:
        connection.execute(f'CREATE DATABASE "{name}"'.encode())
    return dsn(postgresql_port, name).replace("postgresql://", "postgresql+psycopg://")


@pytest.fixture
def shop(url: str, monkeypatch: pytest.MonkeyPatch) -> DatabaseUnderTest:
    """The shop's database with its first rows."""
    sql_shop.fill(url)
    monkeypatch.setenv(sql_shop.DATABASE.variable, url)
    return DatabaseUnderTest(sql_shop.DATABASE)
