"""Stands in for a ticket service and a payment provider, in a SQLite file. Run it to see what they hold.

Each request has a key. A repeated key has no second effect, and a key that was cancelled has none at all.
"""

import sqlite3
from contextlib import closing
from typing import Any

PRICE_CENTS = 45_00

_SCHEMA = """
CREATE TABLE IF NOT EXISTS holds (key TEXT PRIMARY KEY, customer TEXT, seat TEXT UNIQUE);
CREATE TABLE IF NOT EXISTS charges (key TEXT PRIMARY KEY, customer TEXT, cents INTEGER);
"""


class SeatTaken(Exception):
    """Another request holds the seat."""


def _execute(sql: str, *values: object) -> list[Any]:
    with closing(sqlite3.connect("box_office.db")) as database, database:
        database.executescript(_SCHEMA)
        return database.execute(sql, values).fetchall()


def hold(key: str, customer: str, seat: str) -> None:
    try:
        _execute("INSERT INTO holds VALUES (?, ?, ?) ON CONFLICT (key) DO NOTHING", key, customer, seat)
    except sqlite3.IntegrityError as error:
        raise SeatTaken(f"seat {seat} is taken") from error


def release(key: str) -> None:
    # An empty row stays, so a request with this key that arrives late holds nothing.
    _execute("REPLACE INTO holds (key) VALUES (?)", key)


def charge(key: str, customer: str, cents: int) -> None:
    _execute("INSERT OR IGNORE INTO charges VALUES (?, ?, ?)", key, customer, cents)


def refund(key: str) -> None:
    _execute("REPLACE INTO charges (key) VALUES (?)", key)


if __name__ == "__main__":
    print("seats:", _execute("SELECT customer, seat FROM holds WHERE customer IS NOT NULL"))
    print("charges:", _execute("SELECT customer, cents FROM charges WHERE customer IS NOT NULL"))
