"""Recognizes the rows of a file that an earlier batch has turned into other requests.

Say a user adds "please" to the prompt, and runs the same file again. Each line now has another text, and so another
digest. So the file is also read with the wordings of the tenant's earlier batches. If one of them gives a digest that
a stored line has, the new line is ``known_as`` that digest, and the check for duplicates takes the two for one line.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from temporalio.client import Client

from countermand.agents.batch.batch_file import BatchInvalid, ParsedBatchFile, Wording, distinct
from countermand.agents.batch.lines import BatchLine
from countermand.agents.batch.state import BatchState
from countermand.agents.batch.store import load_batch, load_states
from countermand.saga.audit.database import JobItemRow
from countermand.saga.records import jobs
from countermand.saga.records.shared_database import database_of


async def with_known_rows(
    client: Client, tenant: str, file: ParsedBatchFile, wording: Wording, read: Callable[[Wording], ParsedBatchFile]
) -> list[BatchLine]:
    """Return a file's lines, with ``known_as`` set for those that a batch of the tenant has in another wording.

    Args:
        client: Has the database.
        tenant: The tenant of the new batch.
        file: The file, as read with ``wording``.
        wording: That of the new batch.
        read: Reads the same file with another wording.
    """
    numbers: dict[str, int] = {}
    for earlier in await _other_wordings(client, tenant, file, wording):
        # The wording of another kind of file names columns that this one lacks.
        with suppress(BatchInvalid):
            reworded = await asyncio.to_thread(read, earlier)
            numbers |= {line.request_digest: line.number for line in reworded.lines}
    stored = await database_of(client).read(partial(jobs.stored_requests, [*numbers]))
    known_as = {numbers[request]: request for request in sorted(stored)}
    return [line.model_copy(update={"known_as": known_as.get(line.number, "")}) for line in file.lines]


async def _other_wordings(client: Client, tenant: str, file: ParsedBatchFile, wording: Wording) -> Sequence[Wording]:
    """The wordings of a tenant's batches that differ from this one, each once."""
    wordings = [wording]
    for state in await load_states(client, tenant):
        wordings += state.settings.wordings or await _inferred_wordings(client, state, file, wording)
    return distinct(wordings)[1:]


async def _inferred_wordings(client: Client, state: BatchState, file: ParsedBatchFile, like: Wording) -> list[Wording]:
    """The commands of 0.6 did not store their wordings. If one has run this file, its first line shows its prompt."""
    if not state.settings.refuse_duplicates:
        return []
    prompt = (await load_batch(client, state.id, JobItemRow.position == 0)).items[0].line.text
    for field, value in file.first_values.items():
        if value not in prompt:
            return []
        prompt = prompt.replace(value, f"{{{field}}}", 1)
    return [like.model_copy(update={"prompt": prompt})]
