"""Tools over a SQL database: a write is its business rule and one decorator, and every write can be undone.

May import ``decorators``, ``scripts`` and the layers below them.
"""

from countermand.tools.sql.database import Database, sql_tool
from countermand.tools.sql.rows import Row, Rows

__all__ = ["Database", "Row", "Rows", "sql_tool"]
