"""The shop on database servers."""

import os
import uuid
from collections.abc import AsyncGenerator, Generator
from pathlib import Path

import pytest
from sqlalchemy import make_url

from tests.integration.tools.sql.conftest import other, shop
from tests.support.servers.postgres import dsn, serve_postgresql
from tests.support.sql.calls import OtherProgram

__all__ = ["other", "shop"]

MYSQL = os.environ.get("COUNTERMAND_TEST_MYSQL")
"""The URL of a MySQL or MariaDB server on which databases may be created."""


@pytest.fixture(scope="package")
async def postgresql_port() -> AsyncGenerator[int]:
    async with serve_postgresql() as port:
        yield port


@pytest.fixture(params=["postgresql", *(["mysql"] if MYSQL else [])])
def url(request: pytest.FixtureRequest, postgresql_port: int, tmp_path: Path) -> Generator[str]:
    """An empty database."""
    if request.param == "sqlite":
        yield f"sqlite:///{tmp_path}/shop.db"
        return
    is_mysql, name = request.param == "mysql", f"shop_{uuid.uuid4().hex}"
    address = str(MYSQL) if is_mysql else dsn(postgresql_port).replace("postgresql://", "postgresql+psycopg://")
    server = OtherProgram(address)
    server.run(f"CREATE DATABASE {name}")
    yield make_url(address).set(database=name).render_as_string(hide_password=False)
    server.run(f"DROP DATABASE {name} {'' if is_mysql else '(FORCE)'}")
    server.engine.dispose()
