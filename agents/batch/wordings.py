"""Recognizes the rows of a file that an earlier batch has turned into other requests.

Say a user adds "please" to the prompt, and runs the same file again. Each line now has another text, and so another
digest. So the file is also read with the wordings of the application's earlier batches. If one of them gives a digest
that a stored line has, the new line is ``known_as`` that digest, and the check for duplicates takes the two for one.
"""

import asyncio
from contextlib import suppress
from functools import partial

from temporalio.client import Client

from countermand.agents.batch.batch_file import BatchFile, LineReader, fields_in
from countermand.agents.batch.lines import BatchInvalid, BatchLine
from countermand.agents.batch.sheets import Sheet, field_name
from countermand.agents.batch.state import BatchState
from countermand.agents.batch.store import load_batch, load_states
from countermand.agents.batch.templates import Wording, distinct
from countermand.saga.audit.database import JobItemRow
from countermand.saga.model.user_accounts import stored_name
from countermand.saga.records import jobs
from countermand.saga.records.shared_database import database_of


async def with_known_rows(client: Client, file: BatchFile, *, tenant: str, task_queue: str) -> list[BatchLine]:
    """Return a file's lines, with ``known_as`` set for those that a batch of the tenant has in another wording."""
    wordings = [file.wording]
    for state in await load_states(client, stored_name(tenant)):
        # If another application makes other requests of the same rows, it does another job with them.
        if state.task_queue == task_queue:
            wordings += state.settings.wordings or await _inferred_wordings(client, state, file)

    numbers: dict[str, int] = {}
    for earlier in distinct(wordings)[1:]:
        # The wording of another kind of file names columns that this one lacks.
        with suppress(BatchInvalid):
            numbers |= await asyncio.to_thread(_numbers_by_request, file.sheet, earlier)
    stored = await database_of(client).read(partial(jobs.stored_requests, [*numbers]))
    known_as = {numbers[request]: request for request in sorted(stored)}
    return [
        line.model_copy(update={"known_as": known_as[line.number]}) if line.number in known_as else line
        for line in file.lines
    ]


def _numbers_by_request(sheet: Sheet, wording: Wording) -> dict[str, int]:
    lines = map(LineReader(sheet, wording).line_of, sheet.rows)
    return {line.request_digest: line.number for line in lines if not line.problem}


async def _inferred_wordings(client: Client, state: BatchState, file: BatchFile) -> list[Wording]:
    """0.6 did not store its wordings. If it has run this file with a prompt, the batch's first line shows that."""
    templates = file.wording.templates.model_copy(update={"id": None})
    without_prompt = Wording(templates=templates)
    if not state.settings.refuse_duplicates:
        return [without_prompt]
    line = (await load_batch(client, state.id, JobItemRow.position == 0)).items[0].line
    cells = next((row.cells for row in file.sheet.rows if row.number == line.number), ())
    values = dict(zip(map(field_name, file.sheet.header), cells, strict=False))
    prompt = line.text
    for field in dict.fromkeys(fields_in([file.wording.text])):
        value = str(values.get(field, "")).strip()
        if not value or value not in prompt:
            return [without_prompt]
        prompt = prompt.replace(value, f"{{{field}}}", 1)
    return [without_prompt, Wording(prompt=prompt, templates=templates)]
