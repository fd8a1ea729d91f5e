"""Stands in for a company's directory, stockroom and mail server, in a SQLite file.

``python company.py`` shows what they hold, and ``python company.py restock`` first adds a laptop.
"""

import sqlite3
import sys
from contextlib import closing
from typing import Any

_SCHEMA = """
CREATE TABLE IF NOT EXISTS accounts (login TEXT PRIMARY KEY, team TEXT);
CREATE TABLE IF NOT EXISTS laptops (serial INTEGER PRIMARY KEY, login TEXT);
CREATE TABLE IF NOT EXISTS mails (login TEXT, text TEXT);
"""


class Declined(Exception):
    """The request has changed nothing."""


def _execute(sql: str, *values: object) -> list[Any]:
    with closing(sqlite3.connect("company.db")) as database, database:
        database.executescript(_SCHEMA)
        return database.execute(sql, values).fetchall()


def create_account(login: str, team: str) -> None:
    if not _execute("INSERT OR IGNORE INTO accounts VALUES (?, ?) RETURNING login", login, team):
        raise Declined(f"the login {login} is taken")


def delete_account(login: str) -> None:
    _execute("DELETE FROM accounts WHERE login = ?", login)


def assign_laptop(login: str) -> int:
    """Assign a free laptop, and return its serial number."""
    assigned = _execute(
        "UPDATE laptops SET login = ? WHERE serial = (SELECT min(serial) FROM laptops WHERE login IS NULL) "
        "RETURNING serial",
        login,
    )
    if not assigned:
        raise Declined("no laptop is in stock")
    return assigned[0][0]


def return_laptop(serial: int, login: str) -> None:
    _execute("UPDATE laptops SET login = NULL WHERE serial = ? AND login = ?", serial, login)


def send_mail(login: str, text: str) -> None:
    _execute("INSERT INTO mails VALUES (?, ?)", login, text)


if __name__ == "__main__":
    if sys.argv[1:] == ["restock"]:
        _execute("INSERT INTO laptops DEFAULT VALUES")
    print("accounts:", _execute("SELECT * FROM accounts"))
    print("laptops:", _execute("SELECT * FROM laptops"))
    print("mails:", _execute("SELECT * FROM mails"))
