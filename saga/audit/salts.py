"""The sagas' salts, stored apart from the log. Deleting a salt makes its saga's digests unprovable for good."""

import secrets
from pathlib import Path

from sqlalchemy import bindparam, delete, insert, select

from countermand.saga.audit.database import SaltRow, SaltTables, open_database, truncate_journal, writing

_SALT_BYTES = 32
_SALT = select(SaltRow.salt).filter_by(saga=bindparam("saga"))


class Salts:
    """One random salt per saga, in a database given by path (SQLite) or SQLAlchemy URL.

    If a forgotten saga is amended later, it gets a new salt; its earlier digests stay unprovable.
    """

    def __init__(self, where: str | Path, *, create: bool = True) -> None:
        self._engine = open_database(where, SaltTables, create=create)

    def find(self, saga_id: str) -> bytes | None:
        """The saga's salt; None if it has none or was forgotten."""
        with self._engine.connect() as connection:
            return connection.scalar(_SALT, {"saga": saga_id})

    def get_or_create(self, saga_id: str) -> bytes:
        """The saga's salt; concurrent callers get the same one."""
        with writing(self._engine) as connection:
            known = connection.scalar(_SALT, {"saga": saga_id})
            if known is None:
                known = secrets.token_bytes(_SALT_BYTES)
                connection.execute(insert(SaltRow), {"saga": saga_id, "salt": known})
            return known

    def forget(self, saga_id: str) -> bool:
        """Delete the saga's salt. Returns whether it had one."""
        with writing(self._engine) as connection:
            deleted = connection.execute(delete(SaltRow).where(SaltRow.saga == saga_id)).rowcount > 0
        truncate_journal(self._engine)
        return deleted

    def close(self) -> None:
        """Close the connections."""
        self._engine.dispose()
