"""The ORM session of a call."""

from datetime import date
from decimal import Decimal
from enum import Enum

from sqlalchemy import Connection, event, select
from sqlalchemy.orm import InstanceState, Session
from sqlalchemy.orm.attributes import instance_state

from countermand.tools.sql.bookkeeping import Contention
from countermand.tools.sql.tables import row_name

_Comparable = int | float | Decimal | str | date | Enum | None
"""The types whose loaded values are compared. Others may have been mutated in place, or compare by identity."""


def open_session(connection: Connection) -> Session:
    """A session whose flush raises ``Contention`` instead of overwriting a value that has changed since it was loaded.

    The ORM reads without locks, so ``account.balance -= 5`` would otherwise erase an undo that ran in between.
    """
    session = Session(connection, join_transaction_mode="create_savepoint", expire_on_commit=False)
    flushed: dict[InstanceState[object], set[str]] = {}

    def check(*_: object) -> None:
        for state in map(instance_state, session.new):
            flushed[state] = set(state.attrs.keys())
        for state in map(instance_state, session.dirty):
            _lock_unchanged(session, state, flushed.setdefault(state, set()))

    event.listen(session, "before_flush", check)
    return session


def _lock_unchanged(session: Session, state: InstanceState[object], flushed: set[str]) -> None:
    """Lock an object's row, and raise ``Contention`` if an attribute to be overwritten has changed since it was loaded.

    Attributes in ``flushed`` were written before and are skipped, because the database may have rounded them.
    """
    mapper, key = state.mapper, state.identity or ()
    loaded = {
        attribute: value
        for attribute in mapper.column_attrs
        if attribute.key not in flushed
        for value in state.attrs[attribute.key].history.deleted
        if isinstance(value, _Comparable)
    }
    flushed.update(attribute.key for attribute in state.attrs if attribute.history.added)
    if not loaded:
        return
    where = (column == value for column, value in zip(mapper.primary_key, key, strict=True))
    query = select(*(attribute.columns[0] for attribute in loaded)).select_from(mapper.persist_selectable).where(*where)
    current = session.execute(query.with_for_update(key_share=True)).first()
    # NaN differs from itself, but not as text.
    if current is None or any(
        old != new and str(old) != str(new) for old, new in zip(loaded.values(), current, strict=True)
    ):
        raise Contention(f"{row_name(mapper.class_.__name__, key)} has changed since rows.session loaded it")
