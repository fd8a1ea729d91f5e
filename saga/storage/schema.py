"""Versions of database schemas. A program migrates an older schema with Alembic, and refuses a newer one.

To change a table, raise its schema's ``version``, and add a migration of that number to ``migrations/<name>/``.
A test compares the result of all migrations with the tables in the code.
"""

import threading
from pathlib import Path

from sqlalchemy import Column, Connection, MetaData, String, Table, insert, inspect, select

from countermand.saga.model.errors import CountermandError
from countermand.saga.storage.copies import copy_file

MIGRATIONS = Path(__file__).parent / "migrations"

UNFINISHED = "-unfinished"
"""Follows the version while ``admin setup`` brings data into the tables. No worker of any release starts meanwhile."""

_FIRST_WITH_ALL_DATA = 5
"""Before this version, Temporal had some of the data, so a migration of the tables is not enough."""

_NEVER_RELEASED = "4"

_TOO_OLD = (
    "it is from before Countermand 0.4, or from a development version, and was left unchanged: finish its sagas with "
    "that version, and then move the state folder away; on your own servers, use new databases and a new namespace"
)

_migrating = threading.Lock()
"""Alembic keeps the running migration in variables of its modules."""


class SchemaMismatch(CountermandError):
    """A database has another version of Countermand's tables than this program needs."""


class UpgradeRequired(SchemaMismatch):
    """A database needs ``admin setup`` before this program can use it."""


class VersionedSchema:
    """Tables that have one version. Several schemas may share a database.

    Args:
        name: Names the table that keeps the version, and the folder of the migrations.
        tables: The tables as the code uses them. The version's table is added to them.
        version: The number of the last migration.
        migrations: The folder that holds the folder of the migrations.
    """

    def __init__(self, name: str, tables: MetaData, *, version: int, migrations: Path = MIGRATIONS) -> None:
        self.tables = tables
        self.version = version
        self._migrations = migrations / name
        # The same table that Alembic would create, so that Alembic can continue from its version.
        number = Column("version_num", String(32), primary_key=True)
        self.version_table = Table(f"countermand_{name}_version", tables, number)

    def prepare(self, connection: Connection) -> None:
        """Create the tables, or migrate them. Call it in a transaction. Raises ``SchemaMismatch``."""
        stored = self._usable_version(connection)
        if stored is None:
            # A new database skips the migrations, since Alembic takes longer to import than a short script runs.
            self.version_table.create(connection)
            connection.execute(insert(self.version_table).values(version_num=str(self.version)))
        elif stored < self.version:
            copy_file(connection, str(stored))
            self.migrate(connection)
        self.tables.create_all(connection)

    def check(self, connection: Connection) -> None:
        """Raise ``SchemaMismatch`` unless the tables have this version, or do not exist yet."""
        stored = self._usable_version(connection)
        if stored is not None and stored < self.version:
            raise SchemaMismatch(
                f"its tables have version {stored}, and this program needs {self.version}: stop the processes of the "
                "earlier release, back the database up, and run 'countermand admin setup'"
            )

    def migrate(self, connection: Connection) -> None:
        """Run the migrations that the database lacks."""
        from alembic import command  # noqa: PLC0415 - see prepare
        from alembic.config import Config  # noqa: PLC0415

        config = Config(attributes={"connection": connection, "version_table": self.version_table.name})
        config.set_main_option("script_location", _escaped(MIGRATIONS))
        # By default, Alembic would split a folder's path at spaces and commas.
        config.set_main_option("path_separator", "newline")
        config.set_main_option("version_locations", _escaped(self._migrations))
        with _migrating:
            command.upgrade(config, str(self.version))

    def stored_version(self, connection: Connection) -> str | None:
        """The version in the database; None if it has no tables. Raises ``SchemaMismatch`` if no migration helps."""
        existing = self.tables.tables.keys() & set(inspect(connection).get_table_names())
        if not existing:
            return None
        if self.version_table.name not in existing:
            raise SchemaMismatch(_TOO_OLD)

        stored: str = connection.execute(select(self.version_table)).scalar_one()
        number = stored.removesuffix(UNFINISHED)
        if not number.isdecimal() or int(number) > self.version:
            raise SchemaMismatch(
                f"its tables have version {stored}, and this program knows only {self.version}: upgrade Countermand"
            )
        if stored == _NEVER_RELEASED:
            raise SchemaMismatch(_TOO_OLD)
        return stored

    def _usable_version(self, connection: Connection) -> int | None:
        """As ``stored_version``, but raises ``UpgradeRequired`` if a migration of the tables is not enough."""
        stored = self.stored_version(connection)
        if stored is None:
            return None
        if stored.endswith(UNFINISHED) or int(stored) < _FIRST_WITH_ALL_DATA:
            raise UpgradeRequired(
                "it is from Countermand 0.4 or 0.5, and its upgrade has not finished: stop all workers, and run "
                "'countermand admin setup', or on embedded servers 'countermand up'"
            )
        return int(stored)


def _escaped(path: Path) -> str:
    """A path as an option of Alembic's, in which a percent sign would begin a reference to another option."""
    return str(path).replace("%", "%%")
