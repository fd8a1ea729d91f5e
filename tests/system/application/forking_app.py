"""An application with its tenant in a context variable, whose processes fork and die. Each booking is a file."""

import multiprocessing
import os
import sys
from contextvars import ContextVar
from datetime import timedelta
from pathlib import Path

from countermand import Call, Countermand, CountermandError, Principal, compensable

TENANT = ContextVar("tenant", default="public")


def _cancel(call: Call) -> None:
    Path(call.args["folder"], TENANT.get()).unlink(missing_ok=True)


@compensable(undo=_cancel)
def book_for_tenant(folder: str) -> None:
    Path(folder, TENANT.get()).touch()


sagas = Countermand(book_for_tenant, name="forking", lease=timedelta(seconds=3), undo_context=[TENANT])


def _book_and_die(tenant: str) -> None:
    TENANT.set(tenant)
    try:
        with sagas.transaction(principal=Principal(tenant="acme")) as saga:
            book_for_tenant(sys.argv[1])
            os.write(1, f"{saga.id}\n".encode())
            os._exit(1)
    except CountermandError as error:
        os.write(1, f"{error}\n".encode())


def _fork(tenant: str) -> None:
    child = multiprocessing.get_context("fork").Process(target=_book_and_die, args=[tenant])
    child.start()
    child.join()


if __name__ == "__main__":
    _fork("acme")
    _fork("globex")
    with Countermand(name="other"):
        _fork("late")
