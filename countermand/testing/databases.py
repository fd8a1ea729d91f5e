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
    keys = {name: [column.name for column in rows.table(name).primary_key] for name in sorted(names)}
    return {
        f"{name} {', '.join(str(row[column]) for column in key or row)}": row
        for name, key in keys.items()
        for row in rows.find(name)
    }
