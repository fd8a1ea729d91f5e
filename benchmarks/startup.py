"""Measure what Countermand adds to the start of an application, relative to the import of LangChain.

Each round is a new process, which imports LangChain, then imports Countermand and guards an agent. The worker's modules
are loaded when the first run begins; that time is shown too.
"""

import argparse
import json
import os
import subprocess
import sys
from statistics import median

PROGRAM = '''
from time import perf_counter

began = perf_counter()
from langchain.agents import create_agent
from langchain.tools import tool
from langchain_core.language_models import FakeListChatModel

model = FakeListChatModel(responses=["Done."])
langchain = perf_counter()
from countermand import Countermand, SagaRolledBack, compensable

@compensable(undo=lambda _: None, refusals=())
@tool
def book(item: str) -> str:
    """Book an item."""
    return item

agent = Countermand(name="startup").wrap(create_agent(model, [book]))
guarded = perf_counter()
import countermand.runtime.serving

print(langchain - began, guarded - langchain, perf_counter() - guarded)
'''


def start() -> list[float]:
    """Seconds for LangChain, for guarding an agent, and for the worker's modules."""
    # An installed package has compiled modules.
    variables = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
    printed = subprocess.check_output([sys.executable, "-c", PROGRAM], env=variables)  # noqa: S603 - our own program
    return [float(seconds) for seconds in printed.split()]


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true", help="run fewer rounds")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    options = parser.parse_args()
    _warm_up, *rounds = (start() for _ in range(6 if options.quick else 16))
    names = ("langchain_s", "guard_s", "first_run_s")
    figures = {name: median(times) for name, times in zip(names, zip(*rounds, strict=True), strict=True)}
    ratios = [guard / langchain for langchain, guard, _ in rounds]
    figures["import_ratio"] = median(ratios)
    if options.json:
        print(json.dumps({**figures, "rounds": {"import_ratio": ratios}}))
    else:
        for name, value in figures.items():
            print(f"{name:14}{value:>6.2f}")


if __name__ == "__main__":
    main()
