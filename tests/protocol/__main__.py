"""Check the model, and print its tables: ``python -m tests.protocol [--full] [--write PAGE]``."""

import argparse
from itertools import chain
from pathlib import Path

from tests.protocol.tables import LARGE, SMALL, removals, searches

GENERATED = "<!-- 'make proofs' generates everything below. -->\n"


def main() -> None:
    """Check every state of the model within its bounds, and the removal of every rule."""
    parser = argparse.ArgumentParser(prog="python -m tests.protocol", description=main.__doc__)
    parser.add_argument("--full", action="store_true", help="search within the larger bounds too")
    parser.add_argument("--write", type=Path, metavar="PAGE", help="replace the generated part of this page")
    arguments = parser.parse_args()

    sections = chain(
        ["\n## Searches\n"],
        searches((*SMALL, *LARGE) if arguments.full else SMALL),
        ["\n## Rules\n"],
        removals(),
    )
    lines: list[str] = []
    for line in sections:
        print(line, flush=True)  # noqa: T201 - the result, row by row
        lines.append(line + "\n")
    if arguments.write is not None:
        page: Path = arguments.write
        page.write_text(page.read_text("utf-8").partition(GENERATED)[0] + GENERATED + "".join(lines), "utf-8")


if __name__ == "__main__":
    main()
