"""The matrix's report: every case as JSON, and a page that sums them up."""

import json
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from statistics import median

from tests.system.crash.cases import all_cases
from tests.system.crash.matrix import Verdict


def write_report(verdicts: Sequence[Verdict], folder: Path) -> None:
    """Write ``crash-matrix.json`` and ``crash-matrix.md``."""
    ordered = sorted(verdicts, key=lambda one: (one.plan, one.fault, one.point, one.step))
    violations = sum(bool(one.violations) for one in ordered)
    whole = {
        "cases": len(ordered),
        "violations": violations,
        "verdicts": [one.model_dump(mode="json") for one in ordered],
    }
    (folder / "crash-matrix.json").write_text(json.dumps(whole, indent=1) + "\n")
    (folder / "crash-matrix.md").write_text(_page(ordered, violations))


def _page(verdicts: Sequence[Verdict], violations: int) -> str:
    return f"""# The crash matrix

{len(verdicts)} of {len(all_cases())} cases, {violations} violations.

Each case holds an order (nine steps, seven of which are undone) at one point of a step and injects a fault there. A
case counts only if the simulated provider held the call and Temporal listed it as pending when the fault was injected;
otherwise it runs again. Afterwards, the providers' ledger must show either a complete order or no remaining effect,
each effect and each undo exactly once, and undos in reverse order. One held call in three is slow instead of hanging:
it takes effect after its caller gave up, and the tombstone must reject it.

`make crash` generates this page. [crash-matrix.json](crash-matrix.json) lists every case with its seed.

## By fault

{_table("fault", [one.fault for one in verdicts], verdicts)}

## By order

{_table("order", [one.plan for one in verdicts], verdicts)}

## By point

{_table("point", [one.point for one in verdicts], verdicts)}

## By step

{_table("step", [str(one.step) for one in verdicts], verdicts)}

Seconds are measured from the fault to the end of the saga, including the repair of the fault itself. A caller gives up
on a hanging call after 5 s, and a lost worker is noticed after 3 s. An order with only transient faults must commit.
"""


def _table(title: str, keys: list[str], verdicts: Sequence[Verdict]) -> str:
    lines = [
        f"| {title} | cases | committed | compensated | violations | median s | max s |",
        "| --- | ---: | ---: | ---: | ---: | ---: | ---: |",
    ]
    for key in sorted(set(keys)):
        mine = [one for one, its in zip(verdicts, keys, strict=True) if its == key]
        ends = Counter(one.end_state for one in mine)
        seconds = [one.seconds for one in mine]
        wrong = sum(bool(one.violations) for one in mine)
        lines.append(
            f"| {key} | {len(mine)} | {ends['committed']} | {ends['compensated']} | {wrong} "
            f"| {median(seconds):.1f} | {max(seconds):.1f} |"
        )
    return "\n".join(lines)
