"""A preview or a report as CSV, with one row for each step."""

import csv
import io
from collections.abc import AsyncGenerator, AsyncIterable, Sequence

from countermand.saga.model.csv_escaping import without_formulas
from countermand.saga.records.money import by_currency
from countermand.saga.revocation.report import RevocationLine

_COLUMNS = (
    *("saga", "user", "outcome", "money", "step", "call", "prospect", "note", "values"),
    *("returned", "owed", "in_doubt", "failure"),
)


async def csv_lines(sagas: AsyncIterable[RevocationLine]) -> AsyncGenerator[str]:
    """Yield the header, and then the rows. A saga's money is in its first row."""
    yield _line(_COLUMNS)
    async for saga in sagas:
        failures = {failure.step_no: failure.message for failure in saga.failures}
        money, *parts = (", ".join(by_currency(each)) for each in (saga.money, saga.returned, saga.owed, saga.in_doubt))
        if saga.is_uncounted:
            parts = ["unknown"] * len(parts)
        for step in saga.steps:
            values = "; ".join(map(str, step.values))
            of_step = (str(step.no), step.call, saga.outcome_of(step), step.note, values)
            yield _line((saga.id, saga.user or "", saga.outcome, money, *of_step, *parts, failures.get(step.no, "")))
            money, parts = "", [""] * len(parts)


def _line(cells: Sequence[str]) -> str:
    """Format one row. Its texts come from models and users, so no cell may be a formula for a spreadsheet."""
    text = io.StringIO()
    csv.writer(text).writerow(map(without_formulas, cells))
    return text.getvalue()
