"""The running simulator: its database, clock and calls in progress, and how a call is executed."""

import asyncio
import time
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

from pydantic import BaseModel
from sqlalchemy.orm import Session, sessionmaker

from order_desk.world import catalogue, cloud, dns, faults, idempotency, inventory, mail, payments, settings, support
from order_desk.world.database import Base, open_database
from order_desk.world.errors import ApiError
from order_desk.world.faults import Fault
from order_desk.world.idempotency import RawResponse
from order_desk.world.operations import Call, Operation

PROVIDERS = tuple(module.PROVIDER for module in (payments, inventory, cloud, dns, mail, support))
OPERATIONS = {operation.name: operation for provider in PROVIDERS for operation in provider.operations}
_SETTLE = {provider.name: provider.settle for provider in PROVIDERS}


class Simulation:
    """The running simulator.

    ``closing`` is set when the server stops, which ends all waiting calls. ``generation`` counts the resets.
    """

    def __init__(self, db: Path | None) -> None:
        self._engine = open_database(db)
        self._sessions = sessionmaker(self._engine, expire_on_commit=False)
        self._in_flight: dict[tuple[str, str], str] = {}
        self.closing = asyncio.Event()
        self.generation = 0
        with self._sessions.begin() as session:
            if session.get(inventory.StockRow, "small") is None:
                inventory.set_stock(session, catalogue.STOCK)
            self.settings = settings.load(session)
            faults.release(session)  # their connections ended with the last process
            self._operations_with_faults = faults.operations(session)

    def close(self) -> None:
        """Close the database."""
        self._engine.dispose()

    @contextmanager
    def transaction(self, operation: str, key: str = "", account: str = "") -> Generator[Call]:
        """Open a transaction. The body must not await; see ``database.open_database``."""
        with self._sessions.begin() as session:
            yield Call(
                session=session,
                operation=operation,
                key=key,
                now=time.time() + self.settings.clock_offset_s,
                settings=self.settings,
                in_flight=self._in_flight.keys(),
                account=account,
            )

    @contextmanager
    def claim(self, provider: str, key: str, fingerprint: str) -> Generator[None]:
        """Mark a call as in progress.

        In memory only: effect and response are one transaction, so a crash leaves nothing of an unfinished call.

        Raises:
            ApiError: Another call with the key is in progress.
        """
        scoped_key = (provider, key)
        if scoped_key in self._in_flight:
            same = self._in_flight[scoped_key] == fingerprint
            raise idempotency.key_in_use(key) if same else idempotency.key_reused(key)
        self._in_flight[scoped_key] = fingerprint
        try:
            yield
        finally:
            del self._in_flight[scoped_key]

    def next_fault(self, operation: str, key: str) -> Fault | None:
        """The fault that hits this call, if any. The call is counted even if it fails later."""
        if operation not in self._operations_with_faults:
            return None
        with self._sessions.begin() as session:
            return faults.due(session, operation, key)

    @contextmanager
    def changing_faults(self) -> Generator[Call]:
        """Open a transaction that adds or removes faults."""
        with self.transaction("world.faults") as call:
            yield call
            self._operations_with_faults = faults.operations(call.session)

    def execute(
        self, operation: Operation, key: str, body: BaseModel, *, account: str = "", faulty: RawResponse | None = None
    ) -> RawResponse:
        """Execute one call: effect, ledger entry and stored response in one transaction.

        Args:
            operation: The operation.
            key: The idempotency key; empty if the operation takes none.
            body: The request.
            account: The caller's account, if any.
            faulty: The response of an injected fault, returned instead of the true one.
        """
        try:
            with self.transaction(operation.name, key, account) as call:
                request_hash = idempotency.fingerprint(operation, body)
                if operation.keyed and (stored := idempotency.stored_response(call, request_hash)) is not None:
                    return faulty or stored
                _SETTLE[operation.provider](call)
                true = _run(call, operation, body)
                if operation.keyed:
                    idempotency.store_response(call, request_hash, body, true=true, given=faulty or true)
                return faulty or true
        except ApiError as error:
            return idempotency.error_response(error)

    def reset(self) -> None:
        """Delete all data, keys and faults, and restore the default stock and settings."""
        with self._engine.begin() as connection:
            # The ledger's rows can't be deleted. Creating all other tables again would be slow.
            ledger = Base.metadata.tables["ledger"]
            ledger.drop(connection)
            ledger.create(connection)
            for table in reversed(Base.metadata.sorted_tables):
                connection.execute(table.delete())
            with Session(connection) as session:
                inventory.set_stock(session, catalogue.STOCK)
                session.flush()
        self.settings, self._operations_with_faults = settings.Settings(), set()
        self.generation += 1

    def change_settings(self, changed: settings.Settings) -> None:
        """Change and store the settings."""
        with self._sessions.begin() as session:
            settings.save(session, changed)
        self.settings = changed

    def settle(self, call: Call) -> None:
        """Apply all changes that are due, at every provider."""
        for settle in _SETTLE.values():
            settle(call)


def _run(call: Call, operation: Operation, body: BaseModel) -> RawResponse:
    """Run an operation. Operations raise ``ApiError`` before they write, so an error leaves no effect."""
    try:
        idempotency.check_undo(call, operation, body)
        result = operation.run(call, body)
    except ApiError as error:
        return idempotency.error_response(error)
    idempotency.leave_tombstone(call, body)
    return idempotency.success_response(result)
