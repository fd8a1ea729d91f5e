"""Recognizes the rows of a file that an earlier batch has turned into other requests.

Say a user adds "please" to the prompt, or saves the file in a spreadsheet, and runs it again. Each line now has another
text, and so another digest. So the file is also read in other spellings, and with the wordings of the application's
earlier batches. If that gives a digest that a stored line has, the new line is ``known_as`` that digest, and the check
for duplicates takes the two for one. Any other line is known by its plain spelling.
"""

import asyncio
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import batched, product

from sqlalchemy import select
from temporalio.client import Client

from countermand.agents.batch.batch_file import BatchFile, LineReader, fields_in
from countermand.agents.batch.lines import BatchInvalid, BatchLine, field_name
from countermand.agents.batch.notations import Notation
from countermand.agents.batch.sheets import Sheet
from countermand.agents.batch.spellings import (
    THOUSANDS_OR_THOUSANDTHS,
    plain_words,
    plainly_spelled,
    with_other_dates,
    without_grouping,
)
from countermand.agents.batch.state import BatchState
from countermand.agents.batch.store import ROWS_AT_ONCE, list_batches, load_batch, load_erased_lines, load_states
from countermand.agents.batch.templates import Wording, distinct
from countermand.saga.audit.database import JobItemRow, JobRow
from countermand.saga.model.user_accounts import stored_name
from countermand.saga.records import jobs
from countermand.saga.records.shared_database import database_of

_SAMPLED_LINES = 100
"""How many lines of a batch of 0.6 are compared word by word. One known line is enough to stop a file."""


async def with_known_rows(client: Client, file: BatchFile, *, tenant: str, task_queue: str) -> list[BatchLine]:
    """Return a file's lines, with ``known_as`` set for those that a batch of the tenant has in another wording."""
    wordings: list[Wording] = []
    lines_of_0_6: list[BatchLine] = []
    for state in await load_states(client, stored_name(tenant)):
        # If another application makes other requests of the same rows, it does another job with them.
        if state.task_queue != task_queue:
            continue
        wordings += state.settings.wordings
        if not state.settings.wordings:
            first = await load_batch(client, state.id, JobItemRow.position < _SAMPLED_LINES)
            lines_of_0_6 += [item.line for item in first.items]
            wordings += _inferred_wordings(state, first.items[0].line, file)

    # Numbers in a workbook are English, and so are those of a file that needs no locale.
    group = Notation.of(file.wording.locale).group or ","
    sheet = await asyncio.to_thread(without_grouping, file.sheet, group)
    own, earlier = await asyncio.to_thread(_readings_of, sheet, file, wordings)
    earlier |= await asyncio.to_thread(_respelled_lines, lines_of_0_6, file)
    misread = await asyncio.to_thread(_in_other_locales, sheet, file, wordings)
    stored = await database_of(client).read(partial(jobs.stored_requests, [*earlier]))
    stored |= await _stored_with_unclear_numbers(client, misread.keys() - earlier.keys() - own.keys())
    earlier = misread | earlier
    stored |= earlier.keys() & {item.identity for item in await load_erased_lines(client, stored_name(tenant))}
    known_as = {number: request for request, number in own.items()}
    known_as |= {earlier[request]: request for request in sorted(stored)}
    return [
        line.model_copy(update={"known_as": known_as[line.number]}) if line.number in known_as else line
        for line in file.lines
    ]


def _readings_of(sheet: Sheet, file: BatchFile, wordings: Sequence[Wording]) -> tuple[dict[str, int], dict[str, int]]:
    """The rows' numbers by their digests: in the plain spelling, and in all that an earlier batch may have stored."""
    plain = plainly_spelled(sheet)
    is_plain = plain == file.sheet
    own = {} if is_plain else _numbers_by_request(plain, file.wording)
    if not wordings:
        return own, {}

    other_dates = [other for other in with_other_dates(sheet) if other != plain]
    _, *other_wordings = distinct([file.wording, *wordings])
    # The lines of 0.6 are known as they were written. In its own wording, the file has been read that way already.
    sheets = [plain] if is_plain else [plain, file.sheet]
    written = {} if is_plain else {line.request_digest: line.number for line in _verbatim_lines(file)}
    readings = [*product(sheets, other_wordings), *product(other_dates, [file.wording, *other_wordings])]
    return own, written | _numbers_in_all(readings)


def _verbatim_lines(file: BatchFile) -> Iterator[BatchLine]:
    return (file.verbatim.get(line.number, line) for line in file.valid)


def _in_other_locales(sheet: Sheet, file: BatchFile, wordings: Sequence[Wording]) -> dict[str, int]:
    """The same, for the other meanings of numbers such as 1,000. 0.7 has taken each such mark for a decimal one."""
    cells = (cell.strip() for row in file.sheet.rows for cell in row.cells if isinstance(cell, str))
    if not wordings or not any(map(THOUSANDS_OR_THOUSANDTHS.fullmatch, cells)):
        return {}
    sheets: list[Sheet] = []
    for mark in "", ",", ".":
        if (other := without_grouping(file.sheet, mark)) != sheet:
            sheets += [plainly_spelled(other), *with_other_dates(other)]
    return _numbers_in_all(product(sheets, distinct([file.wording, *wordings])))


async def _stored_with_unclear_numbers(client: Client, requests: Collection[str]) -> set[str]:
    """Those digests whose stored rows have a number such as 1,000 too. A row with a plain 1 is another row."""
    stored = await database_of(client).read(partial(jobs.stored_requests, [*requests]))
    found: set[str] = set()
    for part in batched(stored, ROWS_AT_ONCE, strict=False):
        is_asked_for = JobItemRow.request.in_(part)
        for batch_id in await list_batches(client, JobRow.id.in_(select(JobItemRow.job).where(is_asked_for))):
            for item in (await load_batch(client, batch_id, is_asked_for)).items:
                # A line that was removed from its batch has no cells, and may have had any.
                if not item.line.cells or any(map(THOUSANDS_OR_THOUSANDTHS.search, item.line.cells)):
                    found.add(item.identity)
    return found


def _numbers_in_all(readings: Iterable[tuple[Sheet, Wording]]) -> dict[str, int]:
    numbers: dict[str, int] = {}
    for sheet, wording in readings:
        # The wording of another kind of file names columns that this one lacks.
        with suppress(BatchInvalid):
            numbers |= _numbers_by_request(sheet, wording)
    return numbers


def _numbers_by_request(sheet: Sheet, wording: Wording) -> dict[str, int]:
    lines = map(LineReader(sheet, wording).line_of, sheet.rows)
    return {line.request_digest: line.number for line in lines if not line.problem}


def _respelled_lines(stored: Sequence[BatchLine], file: BatchFile) -> dict[str, int]:
    """The rows' numbers by the digests of stored lines that differ only in spelling: 0.6 has kept no plain one."""
    if not stored:
        return {}
    requests = {_words_of(line): line.request_digest for line in stored}
    return {requests[words]: line.number for line in _verbatim_lines(file) if (words := _words_of(line)) in requests}


def _words_of(line: BatchLine) -> tuple[str, ...]:
    return plain_words(f"{'' if line.has_default_id else line.shown_id} {line.user} {line.text}")


def _inferred_wordings(state: BatchState, line: BatchLine, file: BatchFile) -> list[Wording]:
    """0.6 did not store its wordings. If it has run this file with a prompt, the batch's first line shows that."""
    templates = file.wording.templates.model_copy(update={"id": None})
    without_prompt = Wording(templates=templates)
    if not state.settings.refuse_duplicates:
        return [without_prompt]
    cells = next((row.cells for row in file.sheet.rows if row.number == line.number), ())
    values = {field_name(name): str(cell).strip() for name, cell in zip(file.sheet.header, cells, strict=False)}
    # A short value of an unused column may be in the text by chance, so today's fields are also tried alone.
    in_use = {field: values.get(field, "") for field in fields_in([file.wording.text])}
    prompts = [_with_placeholders(line.text, fields) for fields in (in_use, values)]
    return [without_prompt, *(Wording(prompt=prompt, templates=templates) for prompt in prompts if prompt != line.text)]


def _with_placeholders(text: str, values: Mapping[str, str]) -> str:
    """Put each field in the place of its value. The longest comes first, since "1" is also a part of "1041"."""
    for field in sorted(values, key=lambda field: -len(values[field])):
        if values[field]:
            text = text.replace(values[field], f"{{{field}}}", 1)
    return text
