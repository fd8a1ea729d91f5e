"""A batch of orders at django-oscar, with faults and a SIGKILL; then some orders ship, and the batch is revoked.

After 'make setup shop-setup': python -m benchmarks.oscar.run. The shop's database and the payment ledger are the judge.
"""

import argparse
import csv
import io
import itertools
import json
import os
import random
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from time import perf_counter

from benchmarks.oscar.books import STATUSES, Books, Order, advance
from benchmarks.oscar.proxy import Faults, proxy
from examples.shop.with_shop import serve

CENTS = {"lamp": 4000, "rug": 9000, "mug": 800, "vase": 2500}
VASES = 20
LINES_PER_CUSTOMER = 4
CONTENDERS = ["countermand", "langgraph", "langgraph-tidy"]
COUNTERMAND = ["-m", "countermand"]


@dataclass(frozen=True)
class Line:
    """A request. No two lines of a customer have the same number of mugs, so an order's goods name its line."""

    id: str
    customer: str
    goods: dict[str, int]
    has_coupon: bool
    is_declined: bool

    @property
    def text(self) -> str:
        """The message to the agent."""
        goods = ", ".join(f"{quantity} {title}" for title, quantity in self.goods.items())
        coupon = ", coupon WELCOME" if self.has_coupon else ""
        return f"{goods}{coupon}, pay with {'tok_decline' if self.is_declined else 'tok_visa'}"

    def is_met_by(self, order: Order) -> bool:
        """Whether an order has exactly its goods, at its price."""
        total = sum(CENTS[title] * quantity for title, quantity in self.goods.items())
        total -= total // 10 if self.has_coupon else 0
        return (order.customer, order.goods, order.total) == (self.customer, self.goods, total)


def draw_lines(count: int, chance: random.Random) -> list[Line]:
    """Every fifth line wants vases, in all about twice their stock. Every eleventh has a card that is declined."""
    seen = Counter[str]()
    lines: list[Line] = []
    for no in range(count):
        customer = f"customer{chance.randrange(max(1, count // LINES_PER_CUSTOMER))}"
        seen[customer] += 1
        other = {chance.choice(["lamp", "rug"]): chance.randint(1, 3)}
        goods = {"mug": seen[customer]} | (other if no % 5 else {"vase": max(1, min(VASES, 10 * VASES // count))})
        lines.append(Line(f"line{no}", customer, goods, has_coupon=seen[customer] == 1, is_declined=no % 11 == 1))
    return lines


def judge_batch(books: Books, lines: list[Line], reports: list[dict[str, str]]) -> Counter[str]:
    """Count how the lines have ended, and what is wrong in the books."""
    orders, by_id = books.orders(), {report["id"]: report for report in reports}
    counts = Counter(_verdict(line, by_id[line.id], orders) for line in lines)
    counts["orders with wrong goods or price"] = sum(not any(line.is_met_by(one) for line in lines) for one in orders)
    counts["orders not charged exactly once"] = sum(not order.is_paid for order in orders)
    return counts + _leftovers(books)


def _verdict(line: Line, report: dict[str, str], orders: list[Order]) -> str:
    own = [order for order in orders if line.is_met_by(order)]
    if report["state"] == "committed":
        return "ordered and paid" if len(own) == 1 and own[0].is_paid else "false report"
    if report["state"] not in {"compensated", "no_effect", "failed"}:
        return report["state"]
    if own:
        return "false report"
    vases_left = VASES - sum(order.goods.get("vase", 0) for order in orders)
    return "declined or sold out" if line.is_declined or line.goods.get("vase", 0) > vases_left else "failed needlessly"


def judge_revocation(books: Books, before: list[Order]) -> Counter[str]:
    """Count what has become of the orders. A cancelled order that is not refunded leaves a stray payment."""
    remaining, counts = {order.number: order for order in books.orders()}, Counter[str]()
    for order in before:
        now = remaining.get(order.number)
        fate = "cancelled" if now is None else "still paid" if now.is_paid else "live and unpaid"
        counts[f"{'shipped' if order.status in STATUSES[2:] else 'not shipped'}, {fate}"] += 1
    return counts + _leftovers(books)


def _leftovers(books: Books) -> Counter[str]:
    return Counter(
        {
            "payments without an order": books.stray_payments(),
            "carts with leftovers": len(books.carts()),
            "products with wrong stock": len(books.wrong_stock()),
        }
    )


@dataclass(frozen=True)
class Trial:
    """A running shop, and the commands that reach it through the proxy."""

    books: Books
    variables: dict[str, str]
    faults: Faults

    def run_batch(self, contender: str, lines: list[Line], concurrency: int) -> Counter[str]:
        """Run the lines, kill the command during a checkout after a third of them, and run it again."""
        file = self.books.folder / "lines.jsonl"
        rows = [{"id": line.id, "customer": line.customer, "text": line.text} for line in lines]
        file.write_text("\n".join(map(json.dumps, rows)))
        if contender == "countermand":
            command = [*COUNTERMAND, "batch", "run", str(file), "--batch", "orders", "--concurrency", str(concurrency)]
            command += ["--prompt", "{text}", "--user", "{customer}"]
        else:
            command = [str(Path(__file__).with_name("plain.py")), str(file), str(concurrency)]
            command += ["--tidy"] if contender == "langgraph-tidy" else []
        self.python(*command, killed_at_checkout=len(lines) // 3)
        printed = self.python(*command)
        if contender == "countermand":
            printed = self.python(*COUNTERMAND, "batch", "report", "orders", "--format", "csv")
            reports = [{"id": row["id"], "state": row["result_ending"]} for row in csv.DictReader(io.StringIO(printed))]
            return judge_batch(self.books, lines, reports)
        return judge_batch(self.books, lines, json.loads(printed))

    def ship_some(self) -> None:
        """Give a quarter of the orders each status."""
        for order, status in zip(self.books.orders(), itertools.cycle(STATUSES)):
            advance(self.variables["SHOP_URL"], order, status)

    def revoke(self) -> Counter[str]:
        """Revoke the batch."""
        before = self.books.orders()
        self.python(*COUNTERMAND, "saga", "revoke", "--batch", "orders", "--yes")
        return judge_revocation(self.books, before)

    def python(self, *arguments: str, killed_at_checkout: int | None = None) -> str:
        """Run a command, and wait for its late requests. Returns its output, which also goes to commands.log."""
        checkouts = itertools.count(1)
        with (
            proxy(self.variables["SHOP_URL"], self.faults) as shop,
            proxy(self.variables["PAYMENTS_URL"], self.faults) as payments,
            (self.books.folder / "commands.log").open("a") as log,
            subprocess.Popen(  # noqa: S603 - our own commands
                [sys.executable, *arguments],
                env=self.variables | {"SHOP_URL": shop, "PAYMENTS_URL": payments},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
            ) as process,
        ):
            self.faults.on_checkout = lambda: process.kill() if next(checkouts) == killed_at_checkout else None
            try:
                printed = process.communicate()[0]
            finally:
                process.kill()
            log.write(printed)
        if killed_at_checkout and process.returncode >= 0:
            raise RuntimeError(f"the command ended before its kill:\n{Path(log.name).read_text()}")
        return printed


@contextmanager
def new_trial(folder: Path, chance: random.Random, process_group: int = 0) -> Generator[Trial]:
    """Run a new shop in an empty folder."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("COUNTERMAND_", "SHOP_"))}
    with serve(folder, process_group) as variables:
        trial = Trial(Books(folder), inherited | variables, Faults(chance))
        try:
            yield trial
        finally:
            trial.python(*COUNTERMAND, "down")


def _show(name: str, began: float, counts: Counter[str], faults: Faults) -> None:
    figures = {"seconds": round(perf_counter() - began), "load": round(os.getloadavg()[1]), "faults": faults.injected}
    print(name, json.dumps({**figures, **counts}), flush=True)
    faults.injected.clear()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--lines", type=int, default=200)
    parser.add_argument("--concurrency", type=int, default=32)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--only", choices=CONTENDERS, nargs="+", default=CONTENDERS)
    parser.add_argument("--keep", type=Path, help="a new folder for the databases and logs")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as temporary:
        for contender in options.only:
            folder = Path(options.keep or temporary, contender).resolve()
            folder.mkdir(parents=True)
            chance = random.Random(options.seed)  # noqa: S311 - no secret
            lines = draw_lines(options.lines, chance)
            with new_trial(folder, chance) as trial:
                began = perf_counter()
                _show(contender, began, trial.run_batch(contender, lines, options.concurrency), trial.faults)
                if contender == "countermand":
                    trial.ship_some()
                    began = perf_counter()
                    _show("revocation", began, trial.revoke(), trial.faults)


if __name__ == "__main__":
    main()
