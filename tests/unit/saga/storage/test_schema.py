"""Each schema's migrations lead to the tables in the code, and a program refuses the versions that it can't use."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from sqlalchemy import Column, Integer, MetaData, Table, Text

from countermand.cache.sql_checkpointer import CHECKPOINT_SCHEMA
from countermand.saga.audit.database import LOG_SCHEMA, SALT_SCHEMA
from countermand.saga.model.errors import AuditError
from countermand.saga.storage.database import open_database, truncate_journal
from countermand.saga.storage.schema import UNFINISHED, VersionedSchema
from tests.support.schemas import assert_migrations_lead_to_the_tables, create_with_version

FIRST = 'revision = "5"\ndown_revision = None\ndef upgrade(): raise AssertionError\n'
SECOND = """
import sqlalchemy as sa
from alembic import op
revision = "6"
down_revision = "5"
def upgrade():
    op.add_column("orders", sa.Column("note", sa.Text))
    op.execute("UPDATE orders SET note = 'migrated'")
"""


def orders(folder: Path, version: int) -> VersionedSchema:
    """A schema as two releases define it."""
    (folder / "orders").mkdir(exist_ok=True)
    (folder / "orders" / "5.py").write_text(FIRST)
    (folder / "orders" / "6.py").write_text(SECOND)
    tables = MetaData()
    table = Table("orders", tables, Column("id", Integer, primary_key=True))
    if version == 6:
        table.append_column(Column("note", Text))
    return VersionedSchema("orders", tables, version=version, migrations=folder)


def execute(path: Path, statement: str) -> list[object]:
    with closing(sqlite3.connect(path)) as database, database:
        return database.execute(statement).fetchall()


def test_the_migrations_lead_to_the_tables_in_the_code() -> None:
    assert_migrations_lead_to_the_tables("sqlite://")


def test_a_newer_release_migrates_the_tables_and_the_older_one_then_refuses_them(tmp_path: Path) -> None:
    path = tmp_path / "100% of orders.db"
    open_database(path, orders(tmp_path, 5), create=True).dispose()
    execute(path, "INSERT INTO orders VALUES (7)")
    with pytest.raises(AuditError, match="have version 5, and this program needs 6: stop the processes"):
        open_database(path, orders(tmp_path, 6), create=False)

    open_database(path, orders(tmp_path, 6), create=True).dispose()

    assert execute(path, "SELECT * FROM orders") == [(7, "migrated")]
    assert execute(tmp_path / "100% of orders.db.version-5", "SELECT * FROM orders") == [(7,)]
    for create in (False, True):
        with pytest.raises(AuditError, match=r"^[^\n]*have version 6, and this program knows only 5: upgrade[^\n]*$"):
            open_database(path, orders(tmp_path, 5), create=create)


@pytest.mark.parametrize("create", [False, True])
@pytest.mark.parametrize(
    ("schema", "version", "advice"),
    [
        (LOG_SCHEMA, 1, "run 'countermand admin setup'"),
        (LOG_SCHEMA, f"{LOG_SCHEMA.version}{UNFINISHED}", "run 'countermand admin setup'"),
        (SALT_SCHEMA, 1, "run 'countermand admin setup'"),
        (CHECKPOINT_SCHEMA, 3, "run 'countermand admin setup'"),
        (CHECKPOINT_SCHEMA, 4, "move the state folder away"),
    ],
)
def test_a_database_that_needs_more_than_a_migration_is_refused_and_left_alone(
    tmp_path: Path, schema: VersionedSchema, version: int | str, advice: str, create: bool
) -> None:
    path = tmp_path / "old.db"
    create_with_version(path, schema, version)
    before = path.read_bytes()

    with pytest.raises(AuditError, match=rf"^[^\n]*{advice}[^\n]*$"):
        open_database(path, schema, create=create)

    assert {file: file.read_bytes() for file in tmp_path.iterdir()} == {path: before}


def test_tables_without_a_version_are_refused_and_left_alone(tmp_path: Path) -> None:
    path = tmp_path / "orders.db"
    execute(path, "CREATE TABLE orders (id)")

    with pytest.raises(AuditError, match=r"from before Countermand 0\.4"):
        open_database(path, orders(tmp_path, 5), create=True)

    assert execute(path, "SELECT name FROM sqlite_master") == [("orders",)]


def test_an_erasure_deletes_the_copy_that_a_migration_has_made(tmp_path: Path) -> None:
    path = tmp_path / "orders[1].db"
    open_database(path, orders(tmp_path, 5), create=True).dispose()
    engine = open_database(path, orders(tmp_path, 6), create=True)
    assert [copy.stat().st_mode & 0o777 for copy in tmp_path.glob("*.version-*")] == [0o600]

    truncate_journal(engine)

    engine.dispose()
    assert list(tmp_path.glob("*.version-*")) == []
