"""A user's project for the benchmarks of commands: a folder with an application, and its embedded servers."""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import uuid
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import chdir, contextmanager
from pathlib import Path
from statistics import median

COUNTERMAND = (sys.executable, "-m", "countermand")

Rounds = Mapping[str, Sequence[float]]

_APP = '''
from uuid import uuid4

from langchain.agents import create_agent

from countermand import Countermand, compensable
from countermand.testing import ScriptedModel

booked = set()

def bookings():
    return sorted(booked)

@compensable(undo=lambda call: booked.discard(call.args["item"]), refusals=())
def book(item: str) -> str:
    """Book an item."""
    booked.add(item)
    return item

@compensable(undo=lambda call: None, refusals=())
def place_order() -> dict:
    """Place an order that shares nothing with any other."""
    return {"order_id": uuid4().hex}

def booking(count):
    model = ScriptedModel.calling("book", *({"item": f"item {number}"} for number in range(count)))
    return sagas.wrap(create_agent(model, [book], name=f"books_{count}"))

sagas = Countermand(name="travel")
orders = sagas.wrap(create_agent(ScriptedModel.calling("place_order", {}), [place_order]))
books_1 = booking(1)
books_3 = booking(3)
books_10 = booking(10)
books_30 = booking(30)
'''


@contextmanager
def in_project() -> Generator[None]:
    """Work in a new project whose servers are running. Its graph ``app:books_N`` makes N writes: 1, 3, 10 or 30."""
    with tempfile.TemporaryDirectory(prefix="countermand-bench-") as folder, chdir(folder):
        Path("app.py").write_text(_APP, "utf-8")
        os.environ["COUNTERMAND_STATE_FOLDER"] = str(Path(folder) / "state")
        # An installed package has compiled modules.
        os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
        with subprocess.Popen([*COUNTERMAND, "up", "--json"], stdout=subprocess.PIPE) as servers:  # noqa: S603 - our own command
            try:
                # It prints one line as soon as the servers are healthy.
                if not (servers.stdout and servers.stdout.readline()):
                    raise RuntimeError("the embedded servers did not start")
                yield
            finally:
                servers.terminate()


def run(*command: str) -> str:
    """Run a program, which has to succeed, and return its output."""
    ended = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603 - our own commands
    if ended.returncode:
        raise RuntimeError(f"{' '.join(command)} has ended with code {ended.returncode}: {ended.stderr}")
    return ended.stdout


def write_orders(count: int) -> str:
    """Write a batch file whose lines no other file has, and return its name."""
    name = f"orders-{uuid.uuid4().hex[:8]}"
    with Path(f"{name}.csv").open("w", encoding="utf-8") as file:
        file.write("id,text\n")
        file.writelines(f"{name}-{no},Book a flight to Lisbon for guest{no}@example.com\n" for no in range(count))
    return f"{name}.csv"


def run_batch(batch: str, lines: int) -> None:
    """Run a batch whose lines each make one write, and commit."""
    run(*COUNTERMAND, "batch", "run", write_orders(lines), "--batch", batch, "--graph", "app:orders")


def main(description: str | None, measure: Callable[[bool], Rounds]) -> None:
    """Run a benchmark in a project, and print its figures. ``measure`` gets the option ``--quick``."""
    parser = argparse.ArgumentParser(description=(description or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true", help="run fewer or smaller rounds")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    options = parser.parse_args()
    with in_project():
        rounds = measure(options.quick)
    figures = {name: median(values) for name, values in rounds.items()}
    lines = (f"{name:28}{value:>10,.2f}" for name, value in figures.items())
    print(json.dumps({**figures, "rounds": rounds}) if options.json else "\n".join(lines), flush=True)
    # A process with a Temporal worker sometimes aborts at interpreter shutdown.
    os._exit(0)
