"""A preview or a report as CSV, with one row for each step."""

import csv
import io
from collections.abc import AsyncGenerator, AsyncIterable, Sequence

from countermand.saga.model.csv_escaping import without_formulas
from countermand.saga.model.policy import in_major_units
from countermand.saga.revocation.preview import SagaPreview

_COLUMNS = ("saga", "user", "outcome", "money", "step", "call", "prospect", "note", "values")


async def csv_lines(sagas: AsyncIterable[SagaPreview]) -> AsyncGenerator[str]:
    """Yield the header, and then the rows. A saga's money is in its first row."""
    yield _line(_COLUMNS)
    async for saga in sagas:
        money = ", ".join(in_major_units(amount, currency) for currency, amount in saga.money.items())
        for step in saga.steps:
            values = "; ".join(map(str, step.values))
            is_first_row = step is saga.steps[0]
            of_saga = (saga.id, saga.user or "", saga.outcome, money if is_first_row else "")
            yield _line((*of_saga, str(step.no), step.call, saga.outcome_of(step), step.note, values))


def _line(cells: Sequence[str]) -> str:
    """Format one row. Its texts come from models and users, so no cell may be a formula for a spreadsheet."""
    text = io.StringIO()
    csv.writer(text).writerow(map(without_formulas, cells))
    return text.getvalue()
