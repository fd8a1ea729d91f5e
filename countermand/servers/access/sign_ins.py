"""The browsers that are signed in. All replicas share this list, so signing out ends a session on each of them.

It is in the database, since losing Redis must neither end nor revive a session. A row names no user and grants
nothing: a browser also needs the cookie that the server has encrypted.
"""

import secrets
import threading
import time
from pathlib import Path

from sqlalchemy import Engine, delete, insert, select

from countermand.saga.audit.database import LOG_SCHEMA, SignInRow
from countermand.saga.storage.database import open_database, reading, writing
from countermand.servers.access.users import token_hash


class BrowserSessionStore:
    """The live sessions in the audit log's database, which is opened on first use.

    Each method blocks, and raises ``AuditError`` if the database can't be used.
    """

    def __init__(self, database: str | Path) -> None:
        self._database = database
        self._engine: Engine | None = None
        self._opening = threading.Lock()

    def begin(self, expires: float) -> str:
        """List a new session until a time in seconds since 1970, and return its id. Expired ones are deleted."""
        session_id = secrets.token_urlsafe(32)
        # An exclusive write would wait for the audit log's appends, whose rows it does not touch.
        with writing(self._opened(), exclusive=False) as connection:
            connection.execute(delete(SignInRow).where(SignInRow.expires <= int(time.time())))
            connection.execute(insert(SignInRow).values(digest=token_hash(session_id), expires=int(expires)))
        return session_id

    def is_live(self, session_id: str) -> bool:
        """Whether a session has begun, and has neither ended nor expired."""
        with reading(self._opened()) as connection:
            expires = connection.scalar(select(SignInRow.expires).where(SignInRow.digest == token_hash(session_id)))
        return expires is not None and expires > time.time()

    def end(self, session_id: str) -> None:
        """End a session, if it is live."""
        with writing(self._opened(), exclusive=False) as connection:
            connection.execute(delete(SignInRow).where(SignInRow.digest == token_hash(session_id)))

    def close(self) -> None:
        """Close the connections."""
        if self._engine is not None:
            self._engine.dispose()

    def _opened(self) -> Engine:
        with self._opening:
            if self._engine is None:
                # Someone may sign in before the first worker has started.
                self._engine = open_database(self._database, LOG_SCHEMA, create=True)
            return self._engine
