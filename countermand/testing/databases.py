"""The rows of a database, as the ``state`` of a check of ``@sql_tool`` tools."""

from sqlalchemy import inspect

from countermand.tools.sql.bookkeeping import BOOKKEEPING
from countermand.tools.sql.database import Database
from countermand.tools.sql.rows import Rows


async def database_rows(database: Database) -> dict[str, object]:
    """Return all rows of all tables except Countermand's, by table and primary key."""
    return await database.run(_all_rows)


def _all_rows(rows: Rows) -> dict[str, object]:
    names = set(inspect(rows.connection).get_table_names()) - BOOKKEEPING.tables.keys()
    found: dict[str, object] = {}
    for name in sorted(names):
        primary_key = [column.name for column in rows.table(name).primary_key]
        for row in rows.find(name):
            # In a table without a primary key, all columns together identify a row.
            key_columns = primary_key or list(row)
            key = ", ".join(str(row[column]) for column in key_columns)
            found[f"{name} {key}"] = row
    return found
