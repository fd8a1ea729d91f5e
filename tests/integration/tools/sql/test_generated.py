"""After an undo, a database equals one in which the call never ran; or the call was refused, or the undo reported why.

The reference is a second run of the other writes alone. Those that failed in the first run are left out: a saga is not
isolated, so a write may fail because it sees the call's changes. For the same reason a rare write could succeed only
in the first run, so the seeds are fixed.
"""

# ruff: noqa: S608 - generated SQL

from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import count
from random import Random

import pytest
from sqlalchemy.exc import IntegrityError

from countermand import ToolRefused
from countermand.tools.sql import Rows
from tests.support.sql.calls import OtherProgram, call

ACTIONS = ("CASCADE", "CASCADE", "SET NULL", "SET DEFAULT", "RESTRICT", "NO ACTION")
FRESH = count(100)
"""No program can notice that another has written the value that was already there."""


@dataclass(frozen=True)
class Write:
    kind: str
    table: str
    key: dict[str, int]
    values: dict[str, int]

    def by_tool(self, rows: Rows) -> None:
        if self.kind == "insert":
            rows.insert(self.table, **self.key, **self.values)
        else:
            getattr(rows, self.kind)(self.table, *self.key.values(), **self.values)

    def by_program(self, other: OtherProgram) -> None:
        row, where = self.key | self.values, f"WHERE id = {self.key['id']}"
        changes = ", ".join(
            f"{name} = {name if self.kind == 'add' else 0} + {value}" for name, value in self.values.items()
        )
        statements = {
            "insert": f"INSERT INTO {self.table} ({', '.join(row)}) VALUES {tuple(row.values())}",
            "delete": f"DELETE FROM {self.table} {where}",
        }
        other.run(statements.get(self.kind, f"UPDATE {self.table} SET {changes} {where}"))


class Schema:
    """Three tables; each refers to itself or an earlier one, by a unique column."""

    def __init__(self, random: Random, dialect: str) -> None:
        self._random = random
        self._keys = {f"t{no}": random.choice([("id",), ("part", "id")]) for no in range(3)}
        self.sql = "".join(f"DROP TABLE IF EXISTS t{no};\n" for no in (2, 1, 0))
        if dialect == "sqlite":
            self.sql = f"PRAGMA foreign_keys = OFF;\n{self.sql}"
        for no, (table, key) in enumerate(self._keys.items()):
            rows = ", ".join(f"({row}, {row}, {random.choice(['NULL', random.randint(1, row)])})" for row in (1, 2, 3))
            self.sql += f"""
            CREATE TABLE {table} (
                id int, part int DEFAULT 0, code int UNIQUE, a int, b int, n int DEFAULT 5 CHECK (n >= 0),
                up int REFERENCES t{random.randint(0, no)} (code)
                    ON DELETE {random.choice(ACTIONS)} ON UPDATE {random.choice(ACTIONS)},
                PRIMARY KEY ({", ".join(key)}));
            INSERT INTO {table} (id, code, up) VALUES {rows};
            """
        if random.random() < 0.25:
            when = f"TRIGGER x AFTER {random.choice(['INSERT', 'UPDATE', 'DELETE'])} ON t{random.randint(1, 2)}"
            # No call deletes this row: another program's trigger would miss it, as a read of uncommitted data does.
            self.sql += "INSERT INTO t0 (id) VALUES (9);\n"
            body = "UPDATE t0 SET n = n + 1 WHERE id = 9"
            function = f"FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN {body}; RETURN new; END$$"
            self.sql += (
                f"CREATE {when} BEGIN {body}; END"
                if dialect == "sqlite"
                else f"CREATE OR REPLACE {function};\nCREATE {when} FOR EACH ROW EXECUTE FUNCTION f()"
            )

    def write(self, near: Write | None = None) -> Write:
        random = self._random
        kind, table = random.choice(["insert", "update", "update", "add", "delete"]), random.choice([*self._keys])
        row = random.choice([3, 4, 4, 5] if kind == "insert" else [1, 1, 2, 2, 3, 3, 4])
        if near and random.random() < 0.5:
            table, row = near.table, near.key["id"]
        values: dict[str, dict[str, int]] = {
            "insert": {"code": row, "up": random.randint(1, 4), "a": next(FRESH)},
            "update": {random.choice(["a", "b", "code"]): next(FRESH)},
            "add": {"n": random.randint(-7, 5)},
            "delete": {},
        }
        return Write(kind, table, {name: row if name == "id" else 0 for name in self._keys[table]}, values[kind])


def write_all(writes: list[Write], rows: Rows) -> None:
    for write in writes:
        write.by_tool(rows)


async def outcome_of(seed: str, other: OtherProgram) -> str:
    random = Random(seed)  # noqa: S311 - test data
    schema = Schema(random, other.dialect)
    other.run(schema.sql)
    start, own = other.dump(), [schema.write() for _ in range(random.randint(1, 3))]
    try:
        undo = await call(partial(write_all, own))
    except ToolRefused:
        assert other.dump() == start, seed
        return "refused"
    foreign: list[Write] = []
    undisturbed = True
    states = [current := other.dump()]
    for write in [schema.write(random.choice(own)) for _ in range(random.randint(0, 4))]:
        with suppress(IntegrityError, ToolRefused):
            _ = write.by_program(other) if random.random() < 0.6 else await call(write.by_tool)
        states.append(current := other.dump())
        # Writes that cancel each other out count as none.
        kept = states.index(current)
        foreign, states = [*foreign, write][:kept], states[: kept + 1]
        undisturbed &= not foreign
    try:
        await undo()
    except ToolRefused:
        assert not undisturbed, seed
        assert other.dump() == current, seed
        return "conflict"
    undone = other.dump()
    other.run(schema.sql)
    for write in foreign:
        write.by_program(other)
    assert undone == other.dump(), seed
    return "restored"


@pytest.mark.nightly
@pytest.mark.timeout(3600)
async def test_an_undo_leaves_what_the_other_writes_alone_would(other: OtherProgram, full: bool) -> None:
    outcomes = Counter([await outcome_of(str(seed), other) for seed in range(1_000 if full else 40)])

    assert outcomes.keys() == {"restored", "refused", "conflict"}
