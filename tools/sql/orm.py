"""The ORM session of a call, which does not overwrite a value that has changed since the session loaded it.

The ORM reads without locks. Suppose that a tool loads a balance of 10, and runs ``account.balance -= 5``. If an undo
raises the balance to 30 in between, the flush would write 5, and erase that undo. So each flush first locks the rows
and compares them. After a difference the whole transaction runs again.
"""

from datetime import date
from decimal import Decimal
from enum import Enum

from sqlalchemy import Connection, event, select
from sqlalchemy.orm import ColumnProperty, InstanceState, Session
from sqlalchemy.orm.attributes import instance_state

from countermand.tools.sql.bookkeeping import TransactionContention
from countermand.tools.sql.row_images import row_name

_Comparable = int | float | Decimal | str | date | Enum | None
"""The types whose loaded values are compared. Others may have been mutated in place, or compare by identity."""

_Values = dict[ColumnProperty[object], object]


def open_session(connection: Connection) -> Session:
    """Open a session whose flush raises ``TransactionContention`` if it would overwrite a concurrent change."""
    # With a savepoint, the session's commit and rollback do not end the call's transaction.
    session = Session(connection, join_transaction_mode="create_savepoint", expire_on_commit=False)
    # For each object, the attributes that this session has already written.
    flushed: dict[InstanceState[object], set[str]] = {}

    def check_before_flush(*_: object) -> None:
        # All values of a new object are this session's own, so none of them is compared later.
        for new in session.new:
            state = instance_state(new)
            flushed[state] = set(state.attrs.keys())
        for modified in session.dirty:
            state = instance_state(modified)
            already_written = flushed.setdefault(state, set())
            loaded = _values_to_be_overwritten(state, already_written)
            already_written.update(attribute.key for attribute in state.attrs if attribute.history.added)
            if loaded:
                _lock_and_compare(session, state, loaded)

    event.listen(session, "before_flush", check_before_flush)
    return session


def _values_to_be_overwritten(state: InstanceState[object], already_written: set[str]) -> _Values:
    """Return the values, as they were loaded, of the attributes that the tool has assigned since."""
    loaded: _Values = {}
    for attribute in state.mapper.column_attrs:
        if attribute.key in already_written:
            # The database may have rounded the value that this session wrote, which would look like a foreign change.
            continue
        # SQLAlchemy lists the value that an assignment has replaced as "deleted".
        for value in state.attrs[attribute.key].history.deleted:
            if isinstance(value, _Comparable):
                loaded[attribute] = value
    return loaded


def _lock_and_compare(session: Session, state: InstanceState[object], loaded: _Values) -> None:
    """Lock an object's row, and raise ``TransactionContention`` if the row no longer has the ``loaded`` values."""
    mapper = state.mapper
    key = state.identity or ()
    columns = [attribute.columns[0] for attribute in loaded]
    has_key = [column == value for column, value in zip(mapper.primary_key, key, strict=True)]
    query = select(*columns).select_from(mapper.persist_selectable).where(*has_key)
    # ``key_share`` takes the weaker lock, which does not block new references to the row; see ``TableCatalog.images``.
    current = session.execute(query.with_for_update(key_share=True)).first()

    if current is None or any(_differs(old, new) for old, new in zip(loaded.values(), current, strict=True)):
        raise TransactionContention(f"{row_name(mapper.class_.__name__, key)} has changed since rows.session loaded it")


def _differs(old: object, new: object) -> bool:
    # NaN differs from itself, but not as text.
    return old != new and str(old) != str(new)
