"""The copy of a SQLite file that is made before its tables are migrated, such as ``audit.db.version-5``."""

import glob
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from sqlalchemy import Connection, Engine

from countermand.saga.model.errors import AuditError

_SUFFIX = ".version-"
_PAGES_AT_ONCE = 25_000


def copy_file(connection: Connection, version: str, say: Callable[[str], object] = str) -> None:
    """Copy a database if it is a SQLite file. The connection must hold the write lock, and have changed nothing."""
    if connection.dialect.name != "sqlite":
        return
    file = Path(connection.engine.url.database or "")
    copy = file.with_name(f"{file.name}{_SUFFIX}{version}")

    def report(_status: int, remaining: int, pages: int) -> None:
        say(f"Copying {file.name} to {copy.name}: {1 - remaining / pages:.0%}")

    # A process that is killed must not leave half a copy under the final name.
    draft = copy.with_name(f"{copy.name}.partial")
    try:
        draft.unlink(missing_ok=True)
        draft.touch(mode=0o600)
        with closing(sqlite3.connect(file)) as source, closing(sqlite3.connect(draft)) as target:
            target.execute("PRAGMA journal_mode=OFF")
            source.backup(target, pages=_PAGES_AT_ONCE, progress=report)
    except (OSError, sqlite3.Error) as error:
        raise AuditError(
            f"{file} was not migrated, because it could not be copied first ({error}): make room for a copy beside it"
        ) from error
    draft.replace(copy)


def delete_copies(engine: Engine) -> None:
    """Delete the copies of a SQLite file, which would keep what is erased in it."""
    file = Path(engine.url.database or "")
    for copy in file.parent.glob(f"{glob.escape(file.name)}{_SUFFIX}*"):
        copy.unlink(missing_ok=True)
