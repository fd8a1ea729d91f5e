"""The shop on SQLite. The system tests repeat these tests on database servers."""

import sqlite3
from collections.abc import Generator
from pathlib import Path

import pytest

from tests.support.databases_under_test import DatabaseUnderTest
from tests.support.sql import shop as sql_shop
from tests.support.sql.calls import OtherProgram


@pytest.fixture
def url(tmp_path: Path) -> str:
    """An empty database."""
    sqlite3.connect(tmp_path / "shop.db").close()
    return f"sqlite:///{tmp_path}/shop.db"


@pytest.fixture
def shop(url: str, monkeypatch: pytest.MonkeyPatch) -> DatabaseUnderTest:
    """The shop's database with its first rows."""
    sql_shop.fill(url)
    monkeypatch.setenv(sql_shop.DATABASE.variable, url)
    return DatabaseUnderTest(sql_shop.DATABASE)


@pytest.fixture
def other(url: str, monkeypatch: pytest.MonkeyPatch) -> Generator[OtherProgram]:
    """Another program on the tools' database, which is empty."""
    monkeypatch.setenv(sql_shop.DATABASE.variable, url)
    program = OtherProgram(url)
    yield program
    program.engine.dispose()
