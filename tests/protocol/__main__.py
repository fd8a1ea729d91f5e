"""Check the model, and print its tables: ``python -m tests.protocol [--full] [--write PAGE]``."""

import argparse
from collections.abc import Iterable
from pathlib import Path

from tests.protocol.tables import LARGE, SMALL, removals, searches

GENERATED = "<!-- 'make proofs' generates everything below. -->\n"


def _printed(rows: Iterable[str]) -> str:
    """Print a table while its rows are computed, and return it."""
    table = ""
    for row in rows:
        print(row, flush=True)  # noqa: T201 - the result, row by row
        table += f"{row}\n"
    print()  # noqa: T201 - ends the table
    return table


def main() -> None:
    """Check every state of the model within its bounds, and the removal of every rule."""
    parser = argparse.ArgumentParser(prog="python -m tests.protocol", description=main.__doc__)
    parser.add_argument("--full", action="store_true", help="search within the larger bounds too")
    parser.add_argument("--write", type=Path, metavar="PAGE", help="replace the generated part of this page")
    arguments = parser.parse_args()

    searched = _printed(searches((*SMALL, *LARGE) if arguments.full else SMALL))
    _printed(removals())
    if arguments.write is not None:
        page: Path = arguments.write
        written_by_hand, _, _ = page.read_text("utf-8").partition(GENERATED)
        page.write_text(f"{written_by_hand}{GENERATED}\n{searched}", "utf-8")


if __name__ == "__main__":
    main()
