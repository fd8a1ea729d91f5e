"""Three processes that refund orders, and are killed at random. Requests, refunds and answers are files in a folder."""

import os
import random
import signal
import sys
import threading
import uuid
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

from countermand import Call, Countermand, SagaRolledBack, Settings, StepContext, compensable

NAME = "refunding"
_THREADS = 2


def _cancel(call: Call[str]) -> None:
    with suppress(FileNotFoundError):
        Path(call.result).rename(f"{call.result}.cancelled")


def _find(call: Call) -> str | None:
    return next(map(str, Path(call.args["order"]).parent.glob(f"*.{call.key}.*.refunded")), None)


def _refund(order: str, key: str) -> str:
    """A provider without idempotency: each call makes another refund."""
    refund = Path(f"{order}.{key}.{uuid.uuid4().hex}.refunded")
    refund.touch()
    return str(refund)


@compensable(undo=_cancel, once_per="{args.order}", refusals=())
def bare_refund(order: str) -> str:
    return _refund(order, "")


@compensable(
    undo=_cancel,
    probe=_find,
    probe_by="key",
    once_per="{args.order}",
    lands_within=timedelta(milliseconds=100),
    visible_within=timedelta(milliseconds=100),
    refusals=(),
)
def probed_refund(order: str, call: StepContext) -> str:
    return _refund(order, call.key)


def deliver(sagas: Countermand, folder: Path, order: int) -> None:
    """Note the saga's id before its call, and its result once it has committed."""
    with suppress(SagaRolledBack):
        with sagas.transaction() as saga:
            (folder / f"{order}.{saga.id}.saga").touch()
            result = (probed_refund if order % 3 else bare_refund)(str(folder / str(order)))
        (folder / f"{order}.{saga.id}.answer").symlink_to(result)


def _work(folder: Path) -> None:
    # A refund in doubt keeps its lock, so its repeats wait until this deadline.
    settings = Settings(recovery_seconds=5)
    sagas = Countermand(bare_refund, probed_refund, name=NAME, settings=settings, lease=timedelta(seconds=3))

    def take_requests() -> None:
        for request in sorted(folder.glob("*.request")):
            try:
                request.unlink()
            except FileNotFoundError:
                continue
            if random.random() < 0.1:  # noqa: S311
                threading.Timer(random.random(), os.kill, (os.getpid(), signal.SIGKILL)).start()  # noqa: S311
            deliver(sagas, folder, int(request.name.split(".")[1]))

    threads = [threading.Thread(target=take_requests) for _ in range(_THREADS)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def _keep_three_running(folder: Path) -> None:
    """Forking saves their imports. Writes how many have ended, all of them by SIGKILL."""
    running = kills = 0
    while (waiting := any(folder.glob("*.request"))) or running:
        if waiting and running < 3:
            if os.fork() == 0:
                _work(folder)
                os.kill(os.getpid(), signal.SIGKILL)
            running += 1
        else:
            os.wait()
            running, kills = running - 1, kills + 1
    os.write(1, b"%d\n" % kills)


if __name__ == "__main__":
    _keep_three_running(Path(sys.argv[1]))
