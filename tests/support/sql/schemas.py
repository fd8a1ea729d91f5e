"""Ordinary schemas and writes, and how each must end: restored exactly, refused, or with a reported conflict."""

# ruff: noqa: S608 - schemas are assembled from parts

from contextlib import suppress
from dataclasses import dataclass, replace
from decimal import Decimal
from uuid import UUID

import pytest
from sqlalchemy import ForeignKey, delete, text, update
from sqlalchemy.dialects import postgresql
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship

from countermand import ToolRefused
from countermand.tools.sql import Rows
from tests.support.sql.calls import OtherProgram, Write, call


@dataclass(frozen=True)
class Case:
    """``meanwhile`` runs before the undo, and ``expected`` is then a query for one true value."""

    schema: str
    write: Write
    harmless: tuple[str, ...] = ()
    refused: str = ""
    meanwhile: str = ""
    conflict: str = ""
    expected: str = ""

    async def check(self, other: OtherProgram) -> None:
        other.run(self.schema.replace("serial", "integer") if other.dialect == "sqlite" else self.schema)
        ignored = [name for name in self.harmless if name != "t"]
        before = other.dump(ignored)
        if self.refused:
            with pytest.raises(ToolRefused, match=self.refused):
                await call(self.write, self.harmless)
        else:
            undo = await call(self.write, self.harmless)
            assert other.dump(ignored) != before
            other.run(self.meanwhile)
            if self.conflict:
                before = other.dump(ignored)
                with pytest.raises(ToolRefused, match=self.conflict):
                    await undo()
            else:
                assert (await undo()).effective
        if self.expected:
            assert other.column(self.expected) == [True]
        else:
            assert other.dump(ignored) == before


T = """CREATE TABLE t (id serial PRIMARY KEY, n int, code varchar(9) UNIQUE, version int DEFAULT 0);
INSERT INTO t (n, code) VALUES (1, 'a'), (2, 'b');
CREATE TABLE log (n int);
"""


def child(action: str, *, by: str = "id") -> str:
    kind, value, default = ("int", "1", "2") if by == "id" else ("varchar(9)", "'a'", "'b'")
    table = f"CREATE TABLE c (id serial PRIMARY KEY, t {kind} DEFAULT {default} REFERENCES t ({by}) {action});\n"
    return f"{T}{table}INSERT INTO c (t) VALUES ({value}), ({value});\n"


class Base(DeclarativeBase):
    pass


class Child(Base):
    __tablename__ = "c"
    id: Mapped[int] = mapped_column(primary_key=True)
    t: Mapped[int] = mapped_column(ForeignKey("t.id"))


class Parent(Base):
    """It maps only some of the table's columns."""

    __tablename__ = "t"
    id: Mapped[int] = mapped_column(primary_key=True)
    number: Mapped[int] = mapped_column("n")
    children: Mapped[list[Child]] = relationship(cascade="all, delete-orphan")


class Token(Base):
    __tablename__ = "tokens"
    id: Mapped[UUID] = mapped_column(primary_key=True)


def unit_of_work(rows: Rows) -> None:
    session = rows.session
    session.add(Parent(number=3, children=[Child(), Child()]))
    session.get_one(Parent, 2).number = 7
    session.commit()
    session.add(Parent(number=4))
    session.flush()
    session.rollback()
    session.delete(session.get_one(Parent, 1))


def mix_session_and_rows(rows: Rows) -> None:
    parent = rows.session.get_one(Parent, 1)
    parent.number += 10
    rows.add("t", 1, n=100)
    parent.number += 1000
    assert rows.get("t", 1)["n"] == 1111


def swallow_refusal(rows: Rows) -> None:
    with suppress(ToolRefused):
        rows.update("t", 1, id=9)


INSERT = Case(T, lambda rows: rows.insert("t", n=3))
UPDATE = Case(T, lambda rows: rows.update("t", 1, n=5))
RECODE = Case(T, lambda rows: rows.update("t", 1, code="z"))
DELETE = Case(T, lambda rows: rows.delete("t", 1))
ADD = Case(T, lambda rows: rows.add("t", 1, n=5))
RAW = Case(T, lambda rows: rows.connection.execute(text("INSERT INTO log VALUES (1)")))
ACTIONS = ("CASCADE", "SET NULL", "SET DEFAULT")
DIAMOND = (
    child("ON DELETE CASCADE")
    + """
CREATE TABLE d (t int REFERENCES t ON DELETE CASCADE, c int REFERENCES c ON DELETE CASCADE, PRIMARY KEY (c, t));
CREATE TABLE e (id int PRIMARY KEY, t int, c int, FOREIGN KEY (c, t) REFERENCES d ON DELETE SET NULL);
INSERT INTO d VALUES (1, 1), (1, 2);
INSERT INTO e VALUES (1, 1, 2)"""
)
TREE = """CREATE TABLE t (id int PRIMARY KEY, up int REFERENCES t ON DELETE CASCADE);
INSERT INTO t VALUES (1, 1), (2, 1), (3, 2);
"""
ADD_COLUMN, RENAME = "ALTER TABLE t ADD credit int DEFAULT 0", "ALTER TABLE t RENAME COLUMN n TO m"
BACKFILL = f"{ADD_COLUMN};\nUPDATE t SET credit = 500"
TO_EUROS = "ALTER TABLE t ALTER n TYPE numeric USING n / 100.0"

EVERYWHERE = {
    **{f"on delete {action}": replace(DELETE, schema=child(f"ON DELETE {action}")) for action in ACTIONS},
    **{f"on update {action}": replace(RECODE, schema=child(f"ON UPDATE {action}", by="code")) for action in ACTIONS},
    **{
        f"new referrer, on delete {action}": replace(
            INSERT, schema=child(f"ON DELETE {action}"), meanwhile="INSERT INTO c (t) VALUES (3)", conflict='of c |"c"'
        )
        for action in (*ACTIONS, "RESTRICT")
    },
    "new referrer, on update": replace(
        RECODE,
        schema=child("ON UPDATE CASCADE", by="code"),
        meanwhile="INSERT INTO c (t) VALUES ('z')",
        conflict="of c ",
    ),
    "restrict": replace(DELETE, schema=child("ON DELETE RESTRICT"), refused="(?i)foreign key"),
    "diamond": replace(DELETE, schema=DIAMOND),
    "tree": replace(DELETE, schema=TREE),
    "cycle": replace(DELETE, schema=f"{TREE}UPDATE t SET up = 3 WHERE id = 1", refused="in a cycle"),
    "quoted names": Case(
        'CREATE TABLE "Order" ("select" int PRIMARY KEY, "a b" int);\nINSERT INTO "Order" VALUES (1, 1)',
        lambda rows: (rows.update("Order", 1, **{"a b": 2}), rows.delete("Order", 1)),
    ),
    "orm": Case(child(""), unit_of_work),
    "orm mixed with rows": Case(T, mix_session_and_rows),
    "orm in bulk": Case(
        child("ON DELETE CASCADE"),
        lambda rows: (
            rows.session.execute(update(Parent).values(number=Parent.number + 1)),
            rows.session.execute(delete(Parent).where(Parent.number == 2)),
        ),
    ),
    "orm with many rows": Case(
        T, lambda rows: rows.session.execute(update(Parent), [{"id": no, "number": 9} for no in (1, 2)])
    ),
    "orm returning": Case(
        T, lambda rows: rows.session.scalars(update(Parent).values(number=0).returning(Parent)).all()
    ),
    "orm with a typed key": Case(
        "CREATE TABLE tokens (id uuid PRIMARY KEY)", lambda rows: rows.session.add(Token(id=UUID("f" * 32)))
    ),
    "raw": replace(RAW, refused="writes to log"),
    "raw update": Case(
        T,
        lambda rows: (RAW.write(rows), rows.connection.exec_driver_sql("UPDATE t SET n = 0")),
        ("log",),
        "writes to t",
    ),
    "harmless raw": Case(T, lambda rows: (RAW.write(rows), UPDATE.write(rows)), ("log",)),
    "ddl": Case(T, lambda rows: rows.connection.exec_driver_sql("DROP TABLE log"), refused="can't be undone"),
    "commit": Case(T, lambda rows: (UPDATE.write(rows), rows.connection.commit()), refused="must not end"),
    "raw commit": Case(
        T, lambda rows: (UPDATE.write(rows), rows.connection.exec_driver_sql("COMMIT")), refused="must not end"
    ),
    "refusal in a session": Case(T, lambda rows: (rows.session.get(Parent, 1), rows.get("t", 9)), refused="not exist"),
    "swallowed refusal": Case(T, swallow_refusal, refused="primary key"),
    "own write to a harmless column": replace(UPDATE, harmless=("*",)),
    "no key": Case(T, lambda rows: rows.insert("log", n=1), refused="log has no primary key"),
    "other column": replace(
        UPDATE, meanwhile="UPDATE t SET version = 9", expected="SELECT n + version = 10 FROM t WHERE id = 1"
    ),
    "counter": replace(ADD, meanwhile="UPDATE t SET n = n + 10", expected="SELECT n = 11 FROM t WHERE id = 1"),
    "fractions": Case(
        "CREATE TABLE t (id int PRIMARY KEY, n numeric(9, 2), f float);\nINSERT INTO t VALUES (1, 0.1, 0.1)",
        lambda rows: rows.add("t", 1, n=Decimal("0.2"), f=0.2),
        meanwhile="UPDATE t SET n = 1.3, f = 1.3",
        expected="SELECT n = 1.1 AND f = 1.1 FROM t",
    ),
    "infinity": Case(
        "CREATE TABLE t (id int PRIMARY KEY, f float)", lambda rows: rows.insert("t", id=1, f=float("inf"))
    ),
    "added column, insert": replace(INSERT, meanwhile=ADD_COLUMN, expected="SELECT sum(n) = 3 FROM t"),
    "added column, update": replace(UPDATE, meanwhile=ADD_COLUMN, expected="SELECT sum(n) = 3 FROM t"),
    "added column, delete": replace(DELETE, meanwhile=ADD_COLUMN, expected="SELECT sum(n) = 3 FROM t"),
    "backfill": replace(DELETE, meanwhile=BACKFILL, conflict="t.credit was added and filled in"),
    "backfill of nulls": replace(DELETE, meanwhile=BACKFILL.replace("DEFAULT 0", ""), conflict="filled in"),
    "harmless backfill": replace(DELETE, meanwhile=BACKFILL, harmless=("t.credit",)),
    "dropped column": replace(DELETE, meanwhile="ALTER TABLE t DROP version", expected="SELECT sum(n) = 3 FROM t"),
    "renamed column, update": replace(UPDATE, meanwhile=RENAME, conflict="renamed t.n"),
    "renamed column, delete": replace(DELETE, meanwhile=RENAME, conflict="renamed t.n"),
    "added foreign key": replace(
        INSERT,
        meanwhile="CREATE TABLE c (t int REFERENCES t ON DELETE CASCADE);\nINSERT INTO c VALUES (3)",
        conflict="of c ",
    ),
}


def with_triggers(*, logs: str, counts: str, keeps: str) -> dict[str, Case]:
    """Cases for triggers that write to ``log``, count a row's updates, and swallow deletes."""
    return {
        "trigger writes elsewhere": replace(UPDATE, schema=T + logs, refused="writes to log"),
        "harmless table": replace(UPDATE, schema=T + logs, harmless=("log",)),
        "trigger writes a column": replace(UPDATE, schema=T + counts, refused=r"harmless=\['t.version'\]"),
        "harmless column": replace(EVERYWHERE["counter"], schema=T + counts, harmless=("t.version",)),
        "append only": replace(INSERT, schema=T + keeps, refused="change to t could not be undone"),
        "soft delete": replace(DELETE, schema=T + keeps, refused="keeps t 1"),
        "append only since": replace(INSERT, meanwhile=keeps, conflict="keeps t 3"),
        "trigger added since": replace(UPDATE, meanwhile=logs, conflict="writes to log"),
    }


SQLITE = {
    **EVERYWHERE,
    **with_triggers(
        logs="CREATE TRIGGER x AFTER UPDATE ON t BEGIN INSERT INTO log VALUES (1); END",
        counts="CREATE TRIGGER x AFTER UPDATE ON t BEGIN UPDATE t SET version = version + 1 WHERE id = new.id; END",
        keeps="CREATE TRIGGER x BEFORE DELETE ON t BEGIN SELECT raise(IGNORE); END",
    ),
    "replace": replace(INSERT, schema=T.replace("UNIQUE", "UNIQUE ON CONFLICT REPLACE"), refused="drops rows"),
    "upsert": Case(
        T,
        lambda rows: rows.connection.execute(rows.table("t").insert().prefix_with("OR REPLACE").values(id=1)),
        refused="upsert",
    ),
}


def trigger(when: str, body: str) -> str:
    function = f"CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN {body}; RETURN new; END$$;\n"
    return f"{function}CREATE {when} FOR EACH ROW EXECUTE FUNCTION f()"


IDENTITY = T.replace("serial", "int GENERATED ALWAYS AS IDENTITY").replace(
    "DEFAULT 0", "GENERATED ALWAYS AS (n) STORED"
)
BILLING = """CREATE SCHEMA billing;
CREATE TABLE billing.t (id int PRIMARY KEY REFERENCES public.t ON DELETE CASCADE);
INSERT INTO billing.t VALUES (1)"""
TOUCH = Case(
    child("") + trigger("TRIGGER x AFTER INSERT OR DELETE ON c", "UPDATE t SET version = version + 1"),
    lambda rows: rows.insert("c", t=rows.insert("t", n=2)["id"]),
)
TYPES = """CREATE TYPE mood AS ENUM ('ok');
CREATE TABLE t (id int PRIMARY KEY, a int[], j json, m mood, r int4range, p point, z timestamptz, i interval, x xml);
INSERT INTO t VALUES (1, '{1,NULL}', '{"a":  1}', 'ok', '[1,5)', '(1,2)', now(), '1 month', '<a/>')"""
PARTITIONS = """CREATE TABLE t (id int PRIMARY KEY, n int) PARTITION BY RANGE (id);
CREATE TABLE low PARTITION OF t DEFAULT;
INSERT INTO t VALUES (1, 1)"""

POSTGRESQL = {
    **EVERYWHERE,
    **with_triggers(
        logs=trigger("CONSTRAINT TRIGGER x AFTER UPDATE ON t INITIALLY DEFERRED", "INSERT INTO log VALUES (1)"),
        counts=trigger("TRIGGER x BEFORE UPDATE ON t", "new.version = old.version + 1"),
        keeps="CREATE RULE keep AS ON DELETE TO t DO INSTEAD NOTHING",
    ),
    "identity, update": replace(UPDATE, schema=IDENTITY),
    "identity, delete": replace(DELETE, schema=IDENTITY),
    "other schema": Case(T + BILLING, lambda rows: rows.delete("public.t", 1)),
    "line touches order": replace(TOUCH, refused="writes to t,"),
    "line touches order harmlessly": replace(TOUCH, harmless=("t", "t.version")),
    "derived column": replace(ADD, schema=T + trigger("TRIGGER x BEFORE UPDATE ON t", "new.version = new.n - 1")),
    "one way": replace(
        UPDATE,
        schema=T + trigger("TRIGGER x BEFORE UPDATE ON t", "IF new.n < old.n THEN RAISE 'no way back'; END IF"),
        refused="no way back",
    ),
    "types": replace(DELETE, schema=TYPES),
    "converted column, delete": replace(DELETE, meanwhile=TO_EUROS, conflict="type of t.n"),
    "converted counter": replace(ADD, meanwhile=TO_EUROS, conflict="type of t.n"),
    "widened columns": replace(DELETE, meanwhile="ALTER TABLE t ALTER n TYPE bigint, ALTER code TYPE text"),
    "no row in a refusal": replace(UPDATE, schema=f"{T}ALTER TABLE t ADD CHECK (n < 5)", refused='"t_n_check"$'),
    "partitions": replace(UPDATE, schema=PARTITIONS),
    "truncate": Case(T, lambda rows: rows.connection.exec_driver_sql("TRUNCATE t"), refused="TRUNCATE"),
    "upsert": Case(
        T,
        lambda rows: rows.connection.execute(postgresql.insert(rows.table("t")).values(id=1).on_conflict_do_nothing()),
        refused="upsert",
    ),
}
