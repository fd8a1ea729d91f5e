"""tau2's retail tools as a provider that outlives its caller. Each case has its own copy of the database.

The tools have no undo. The provider adds one: it keeps the rows before each call, by the call's key.
"""

import json
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from benchmarks.recorded.runs import benchmark_module

Rows = dict[str, Any]
"""By ``<table>/<id>``."""


class _Case(BaseModel):
    rows: Rows = {}
    before: dict[str, Rows] = {}
    results: dict[str, str] = {}
    undone: set[str] = set()


@cache
def _load(database: Path) -> Any:  # noqa: ANN401 - tau2's RetailTools
    benchmark_module("loguru").logger.remove()
    retail = benchmark_module("tau2.domains.retail.tools")
    return retail.RetailTools(retail.RetailDB.load(str(database)))


@dataclass(frozen=True)
class Shop:
    """``folder`` has a file for each case, with the rows that its calls have touched."""

    database: Path
    folder: Path

    @property
    def toolkit(self) -> Any:  # noqa: ANN401 - as above
        """The benchmark's tools, on the unchanged database."""
        return _load(self.database)

    def writes(self, tool: str) -> bool:
        """Whether the benchmark declares a tool as a write."""
        return self.toolkit.has_tool(tool) and self.toolkit.tool_type(tool).value == "write"

    def customer_of(self, args: dict[str, Any]) -> str | None:
        """Whose order or account a call names."""
        order = self.toolkit.db.orders.get(args.get("order_id"))
        user_id = order.user_id if order else args.get("user_id")
        return user_id if user_id in self.toolkit.db.users else None

    def call(self, case_id: str, tool: str, args: dict[str, Any], key: str = "") -> str:
        """Call a tool, once for each key. Raises ``ValueError`` if it refuses."""
        case, original = self._read(case_id), self.toolkit.db
        if key in case.undone:
            raise ValueError("this call was undone")
        if key and key in case.results:
            return case.results[key]
        named = (f"orders/{args.get('order_id')}", f"users/{self.customer_of(args)}")
        before = {name: case.rows.get(name, row.model_dump()) for name in named if (row := _row(original, name))}
        db = original.model_copy(update={"users": {**original.users}, "orders": {**original.orders}})
        for name, fields in (case.rows | before).items():
            table, _, row_id = name.partition("/")
            getattr(db, table)[row_id] = _row(original, name).model_validate(fields)
        returned = type(self.toolkit)(db).use_tool(tool, **args)
        result = returned if isinstance(returned, str) else json.dumps(returned.model_dump())
        if self.writes(tool):
            case.rows |= {name: _row(db, name).model_dump() for name in before}
            case.before[key], case.results[key] = before, result
            self._write(case_id, case)
        return result

    def undo(self, case_id: str, key: str) -> None:
        """Restore the rows of a call, and refuse it from now on."""
        case = self._read(case_id)
        case.rows |= case.before.pop(key, {})
        case.undone.add(key)
        self._write(case_id, case)

    def changes(self, case_id: str) -> Rows:
        """The rows that differ from the benchmark's database."""
        rows = self._read(case_id).rows
        return {name: row for name, row in rows.items() if row != _row(self.toolkit.db, name).model_dump()}

    def _read(self, case_id: str) -> _Case:
        file = self.folder / f"{case_id}.json"
        return _Case.model_validate_json(file.read_bytes()) if file.exists() else _Case()

    def _write(self, case_id: str, case: _Case) -> None:
        new = self.folder / f"{case_id}.new"
        new.write_text(case.model_dump_json(), "utf-8")
        new.rename(new.with_suffix(".json"))


def _row(db: object, name: str) -> Any:  # noqa: ANN401 - a model of tau2, or None
    table, _, row_id = name.partition("/")
    return getattr(db, table).get(row_id)
