"""``batch run`` with a file of 100,000 lines, against one of 10,000: how soon its first line starts, and its memory.

The time runs from the end of the file's validation to the start of the first saga, so it includes the start of the
command's worker. The memory is the command's peak, with the validation. ``--limit 1`` then pauses the batch.
"""

import json
import os
import subprocess
import uuid
from collections import defaultdict
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from project import COUNTERMAND, Rounds, main, run, run_batch, write_orders

INVALID = 2
"""The exit code of a batch with an invalid row."""


class Start(NamedTuple):
    """What it has cost to start a batch."""

    first_line_s: float
    peak_mb: float


def start(lines: int) -> Start:
    file = write_orders(lines - 1)
    # The command reports an invalid row as soon as it has validated the whole file.
    with Path(file).open("a", encoding="utf-8") as rows:
        rows.write("invalid,#REF!\n")
    batch = uuid.uuid4().hex
    command = [*COUNTERMAND, "batch", "run", file, "--batch", batch, "--graph", "app:orders", "--limit", "1"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:  # noqa: S603 - our own command
        printed = {line: datetime.now(UTC) for line in process.stdout or ()}
        _, status, usage = os.wait4(process.pid, 0)
    if os.waitstatus_to_exitcode(status) != INVALID:
        raise RuntimeError(f"the batch has not ended as expected: {''.join(printed)}")

    validated = min(time for line, time in printed.items() if line.startswith(f"{file}:"))
    (first,) = json.loads(run(*COUNTERMAND, "saga", "list", "--batch", batch, "--json"))
    return Start((datetime.fromisoformat(first["started"]) - validated).total_seconds(), usage.ru_maxrss / 1024)


def measure(quick: bool) -> Rounds:
    run_batch("warm-up", 1)
    lines = 20_000 if quick else 100_000
    rounds = defaultdict[str, list[float]](list)
    for _ in range(1 if quick else 3):
        small = start(lines // 10)
        large = start(lines)
        rounds["first_line_s"].append(large.first_line_s)
        rounds["first_line_ratio"].append(large.first_line_s / small.first_line_s)
        rounds["peak_mb"].append(large.peak_mb)
        rounds["memory_ratio"].append(large.peak_mb / small.peak_mb)
    return rounds


if __name__ == "__main__":
    main(__doc__, measure)
