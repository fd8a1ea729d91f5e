"""``Database``: a SQL database that tools read and write, one transaction per call."""

import os
from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import TypeVar

from countermand.saga.model.errors import ToolRefused
from countermand.tools.sql.rows import Rows
from countermand.tools.sql.tables import Tables
from countermand.tools.sql.transactions import Transactions

T = TypeVar("T")


@dataclass(frozen=True)
class Database:
    """A SQLite, PostgreSQL or MySQL database. Its tables may belong to any program; their definitions are not changed.

    Three tables are added: ``countermand_journal``, ``countermand_marks`` and ``countermand_waits``.

    Args:
        variable: The environment variable with the database's URL, in SQLAlchemy's form: ``sqlite:///shop.db``,
            ``postgresql+psycopg://user@host/shop``.
        default: The URL if the variable is not set.
        harmless: What may remain after an undo: tables that triggers or raw SQL write to, and columns as
            ``table.column``. ``*`` matches any characters. A call that would leave anything else is refused.

    Example::

        SHOP = Database("SHOP_DATABASE", default="sqlite:///shop.db", harmless=["audit_log", "*.updated_at"])
    """

    variable: str
    default: str = ""
    _: KW_ONLY
    harmless: Sequence[str] = ()

    @property
    def url(self) -> str:
        """The URL. Raises ``ToolRefused`` if there is none."""
        url = os.environ.get(self.variable) or self.default
        if not url:
            raise ToolRefused(f"{self.variable} is not set: set it to the database's URL, such as sqlite:///shop.db")
        return url

    async def run(self, read: Callable[[Rows], T]) -> T:
        """Run a function in a read-only transaction. Raises ``ToolRefused`` or ``ToolUnavailable``.

        Example::

            lamps = await SHOP.run(lambda rows: rows.find("items", name="lamp"))
        """

        def work(tables: Tables) -> T:
            with Rows(tables) as rows:
                return read(rows)

        return await Transactions(lambda: self.url).transact(work, writes=False)
