"""Batch files from the page: checked first, then started.

A tenant's batch is identified by its file's name. So a file that is uploaded again, also with corrections or by a
colleague, runs only the lines that have not had their effects. Under another name, it is refused. If the request has
an ``Idempotency-Key``, that key identifies the batch instead.
"""

import asyncio
import hashlib
import io
import re
from pathlib import PurePath

from pydantic import Field, JsonValue

from countermand.agents.batch import client as batches
from countermand.agents.batch.amendments import BatchConflict, DuplicateLines
from countermand.agents.batch.batch_file import BatchInvalid, InvalidBatchLine, ParsedBatchFile, Wording, read_batch
from countermand.agents.batch.state import BatchSettings
from countermand.agents.batch.store import BatchNotFound, load_batch
from countermand.saga.model.access import Ownership
from countermand.saga.model.types import FrozenModel
from countermand.saga.records.jobs import ownership_of_batch
from countermand.servers.access.users import MESSAGE_COST, Permission
from countermand.servers.web.endpoints import key_of
from countermand.servers.web.site import RequestContext
from countermand.servers.web.views import as_json

MAX_BYTES = 8 * 2**20
_SHOWN = 20


class BatchUpload(FrozenModel):
    """A file of JSON lines or CSV."""

    name: str = Field(min_length=1, max_length=255)
    content: str


async def check(call: RequestContext, upload: BatchUpload) -> JsonValue:
    """Validate a batch file and return a preview of its lines and problems. Nothing is started."""
    batch = await _read(call, upload)
    batch_id = await _batch_id(call, upload, batch)
    return {
        "batch": batch_id,
        "known": await ownership_of_batch(call.site.client, batch_id) is not None,
        "lines": len(batch.lines),
        "first": [{"number": line.number, "text": line.text} for line in batch.lines[:_SHOWN]],
        "invalid": len({line.number for line in batch.bad}),
        "problems": [as_json(line) for line in batch.bad[:_SHOWN]],
    }


async def start(call: RequestContext, upload: BatchUpload) -> JsonValue:
    """Run the file with the server's graph and model, unless any of its lines is invalid."""
    batch = await _read(call, upload)
    if batch.bad:
        first = batch.bad[0]
        raise BatchInvalid(f"{upload.name}:{first.number}: {first.field}: {first.reason}; nothing was started")

    chat = call.site.template
    batch_id = await _batch_id(call, upload, batch)
    # A batch that does not exist yet will be this user's.
    owner = await ownership_of_batch(chat.client, batch_id) or Ownership.of(call.user.principal)
    call.user.check(Permission.OPERATE, owner, f"batch {batch_id!r}")
    await check_policy(call, batch_id)

    settings = BatchSettings(
        model=chat.model,
        graph=chat.graph,
        principal=call.user.principal,
        options=chat.options,
        refuse_duplicates=not key_of(call),
        wordings=(Wording(),),
    )
    queue = batches.queue_of_batches(chat.task_queue)
    try:
        started = await batches.start(chat.client, batch_id, batch.lines, settings, task_queue=queue)
    except DuplicateLines as duplicates:
        raise BatchConflict(
            f"{upload.name}: {duplicates}: remove them, or give them new ids to run them again; nothing was started"
        ) from duplicates
    return {"batch": batch_id, "started": started}


async def check_policy(call: RequestContext, batch_id: str) -> None:
    """Check that an existing batch began under the server's policy; continuing it could bypass a stricter one.

    Raises:
        BatchConflict: The batch began under another policy.
    """
    try:
        batch = await load_batch(call.site.client, batch_id)
    except BatchNotFound:
        return
    if batch.state.settings.graph.policy != call.site.template.graph.policy:
        raise BatchConflict(
            f"batch {batch_id!r} began under another policy: upload only the lines that are left, under another name"
        )


async def _read(call: RequestContext, upload: BatchUpload) -> ParsedBatchFile:
    """Parse an uploaded file. Unlike on the command line, a line may choose neither its model nor its attempts."""
    call.site.access.quotas.spend(call.user, MESSAGE_COST)
    file = io.BytesIO(upload.content.encode())
    batch = await asyncio.to_thread(read_batch, file, name=upload.name)

    bad = list(batch.bad)
    reason = "the server chooses it: remove this field"
    for line in batch.lines:
        if line.model is not None:
            bad.append(InvalidBatchLine(number=line.number, field="model", reason=reason))
        if line.max_attempts is not None:
            bad.append(InvalidBatchLine(number=line.number, field="max_attempts", reason=reason))
    bad.sort(key=lambda line: line.number)
    return ParsedBatchFile(lines=batch.lines, bad=tuple(bad))


async def _batch_id(call: RequestContext, upload: BatchUpload, batch: ParsedBatchFile) -> str:
    """Return the id of an upload's batch: by the request's idempotency key, or else by its tenant and file name."""
    if key := key_of(call):
        chat = call.site.template
        return await batches.batch_of_request(
            chat.client,
            key,
            batch.lines,
            application=chat.task_queue,
            graph=chat.graph.name,
            principal=call.user.principal,
        )
    # The stem is for readers, and the digest keeps tenants apart. Together they fit an id of 64 characters.
    stem = re.sub(r"[^A-Za-z0-9_-]+", "-", PurePath(upload.name).stem)[:39]
    digest = hashlib.sha256(f"{call.user.tenant}/{upload.name}".encode()).hexdigest()[:24]
    return f"{stem}-{digest}"
