"""Calls of SQL tools without a saga, and the database as another program sees it."""

import uuid
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from sqlalchemy import create_engine, inspect

from countermand import UndoResult
from countermand.tools.sql import Rows, sql_tool
from tests.support.keys import step_context
from tests.support.sql.shop import DATABASE, Nothing

Write = Callable[[Rows], object]


class OtherProgram:
    def __init__(self, url: str) -> None:
        self.engine = create_engine(url, isolation_level="AUTOCOMMIT")
        self.dialect = self.engine.dialect.name

    def run(self, script: str) -> None:
        """Run statements, each of which ends a line with a semicolon."""
        with self.engine.connect() as connection:
            if self.dialect == "sqlite":
                connection.exec_driver_sql("PRAGMA foreign_keys = ON")
                connection.exec_driver_sql("PRAGMA synchronous = OFF")
            for statement in filter(str.strip, script.split(";\n")):
                connection.exec_driver_sql(statement)

    def column(self, query: str) -> list[Any]:
        with self.engine.connect() as connection:
            return list(connection.exec_driver_sql(query).scalars())

    def dump(self, without: Sequence[str] = ()) -> dict[str, list[str]]:
        """The rows of all tables in all schemas, without some tables and columns."""
        with self.engine.connect() as connection:
            catalog = inspect(connection)
            schemas = catalog.get_schema_names() if self.dialect == "postgresql" else [catalog.default_schema_name]
            return {
                f"{schema}.{table}": sorted(
                    repr({name: value for name, value in row.items() if f"{table}.{name}" not in without})
                    for row in connection.exec_driver_sql(f'SELECT * FROM {schema}."{table}"').mappings()  # noqa: S608
                )
                for schema in set(schemas) - {"information_schema"}
                for table in catalog.get_table_names(schema)
                if not table.startswith("countermand_") and table not in without
            }


async def call(write: Write, harmless: Sequence[str] = ()) -> Callable[[], Awaitable[UndoResult]]:
    """Run a function as a tool, and return its undo."""

    @sql_tool(DATABASE, cost="free", harmless=harmless)
    def tool(rows: Rows, args: Nothing) -> Nothing:
        write(rows)
        return args

    saga_id = uuid.uuid4().hex
    context = step_context(saga_id)
    await tool.declaration.forward(context, Nothing())
    undo = tool.declaration.undo
    assert undo is not None
    return lambda: undo(context, Nothing(), None)
