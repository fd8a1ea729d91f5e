"""Roll updates back, and read the conflicts that remain."""

from collections.abc import Callable
from contextlib import suppress

from countermand import Countermand, SagaReport, SagaRolledBack


def rolled_back(sagas: Countermand, *steps: Callable[[], object]) -> SagaReport:
    """Run the steps in a transaction that then fails, and wait for its rollback."""
    with suppress(SagaRolledBack), sagas.transaction() as saga:
        for step in steps:
            step()
        raise LookupError
    while (report := sagas.report(saga.id)).state == "compensating":
        continue
    return report


def conflicts(report: SagaReport) -> list[tuple[object, ...]]:
    found = [each for left in report.residuals if left.conflict for each in left.conflict.differences]
    return [(each.name, each.old, each.ours, each.current) for each in found]
