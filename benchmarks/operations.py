"""An operator's and a developer's work at ten times a usual size, against the usual size.

    figure         what is timed                                        usual size        its work grows
    lists          the page's orders, overview and batches              20 sagas          not beyond a page
    batch_lines    the page of a batch, with its lines                  20 lines          tenfold
    preview        saga revoke --batch --dry-run                        20 sagas          tenfold
    batch_export   batch report, as CSV                                 20 lines          tenfold
    audit_export   audit export                                         200 receipts      tenfold
    audit_verify   audit verify                                         200 receipts      tenfold
    replay         replay run, with the real tool                       3 writes          tenfold
    check          check, with a refusal at each write                  1 write           in runs and in their length

The commands run in this process, because their imports would hide how they grow. ``--quick`` runs fewer rounds.
"""

import asyncio
import io
from collections.abc import Callable
from contextlib import closing, redirect_stderr, redirect_stdout
from pathlib import Path
from time import perf_counter

from audit import order
from project import COUNTERMAND, Rounds, main, run, run_batch

from countermand import TenantScope
from countermand.agents.batch import client as batches
from countermand.application.batch_list import find_batches
from countermand.application.lists import find_sagas
from countermand.cli import main as command_line
from countermand.cli.options.sagas import reading_client
from countermand.cli.terminal.interruption import at_exit
from countermand.saga.audit.keys import KEYRING_FILE, create_development_key
from countermand.saga.audit.log import HEADS_FILE, LOG_FILE, AuditLog
from countermand.saga.records.overview import read_overview
from countermand.saga.records.search import SagaQuery

LINES = 20
RECEIPTS = 200
REPLAYED_WRITES = 3

Operation = Callable[[], None]


def command(*arguments: str) -> Operation:
    """A command that runs in this process, and has to succeed."""

    def operation() -> None:
        with redirect_stdout(io.StringIO()) as printed, redirect_stderr(printed):
            code = command_line.run([*arguments])
        if code:
            raise RuntimeError(f"{' '.join(arguments)} has ended with code {code}: {printed.getvalue()}")

    return operation


async def read_lists() -> None:
    scope = TenantScope()
    async with reading_client() as (client, _):
        await find_sagas(client, scope, SagaQuery())
        await read_overview(client, scope)
        await find_batches(client, scope.tenant, 50)


async def read_lines(batch: str, count: int) -> None:
    async with reading_client() as (client, _):
        read = sum([len(ended) async for _, ended in batches.watch(client, batch)])
    if read != count:
        raise RuntimeError(f"batch {batch} shows {read} of its {count} lines")


def write_log(folder: Path, receipts: int) -> None:
    folder.mkdir()
    create_development_key(folder)
    with closing(AuditLog.in_folder(folder)) as log:
        for number in range(receipts):
            log.append(f"order-{number}/t1", order(f"order-{number}/t1"))


def record(graph: str, session: str) -> str:
    """Record a conversation with a graph, and return its bundle."""
    chat = (*COUNTERMAND, "chat", "--graph", graph, "--session", session, "-m", "Go")
    run("env", "COUNTERMAND_RECORD_RUNS=1", *chat)
    command("replay", "record", session, "--graph", graph, "--output", f"{session}.json")()
    return f"{session}.json"


def operations_at(scale: int) -> dict[str, Operation]:
    """Store the data of one size, and return the operations on it."""
    batch = f"orders-{scale}"
    run_batch(batch, LINES * scale)
    folder = Path(f"log-{scale}")
    write_log(folder, RECEIPTS * scale)
    log = f"--log={folder / LOG_FILE}"
    replayed = f"app:books_{REPLAYED_WRITES * scale}"
    bundle = record(replayed, f"trip-{scale}")
    state = "--state=app:bookings"
    return {
        "lists": lambda: asyncio.run(read_lists()),
        "batch_lines": lambda: asyncio.run(read_lines(batch, LINES * scale)),
        "preview": command("saga", "revoke", "--batch", batch, "--graph=app:orders", "--dry-run"),
        "batch_export": command("batch", "report", batch, "--format=csv"),
        "audit_export": command("audit", "export", log),
        "audit_verify": command(
            "audit", "verify", log, f"--head={folder / HEADS_FILE}", f"--keys={folder / KEYRING_FILE}"
        ),
        "replay": command("replay", "run", bundle, "--graph", replayed, state),
        "check": command("check", f"app:books_{scale}", "-m", "Go", "--fault=refusal", "--yes", state),
    }


def seconds_of(operation: Operation) -> float:
    began = perf_counter()
    operation()
    return perf_counter() - began


def measure(quick: bool) -> Rounds:
    count = 1 if quick else 2
    with at_exit:
        usual = operations_at(1)
        for warm_up in usual.values():
            warm_up()
        # The lists show all sagas, so the usual size is timed before the larger one is stored.
        before = {name: [seconds_of(operation) for _ in range(count)] for name, operation in usual.items()}
        after = {name: [seconds_of(operation) for _ in range(count)] for name, operation in operations_at(10).items()}

    rounds: dict[str, list[float]] = {}
    for name, large in after.items():
        rounds[f"{name}_usual_s"] = before[name]
        rounds[f"{name}_tenfold_s"] = large
        rounds[f"{name}_ratio"] = [many / few for many, few in zip(large, before[name], strict=True)]
    return rounds


if __name__ == "__main__":
    main(__doc__, measure)
