"""Print what happens in one seed, and its violation if it has one.

python -m tests.integration.simulation.answers 17

``python -m tests.integration.simulation 0 5000 --keep answers.jsonl --answers`` runs a range of seeds.
"""

import logging
import sys

import cyclopts

from tests.integration.simulation.answers.run import play_unchecked
from tests.integration.simulation.answers.scenario import random_scenario


def main(seed: int) -> int:
    """Print the scenario of SEED, the warehouse's log and the saga's report."""
    logging.disable()
    outcome = play_unchecked(random_scenario(seed))
    sys.stdout.write(f"{outcome}\n")
    try:
        outcome.check()
    except AssertionError as violation:
        sys.stdout.write(f"{violation}\n")
        return 1
    return 0


if __name__ == "__main__":
    cyclopts.run(main)
