"""Batch files from the page: checked first, then started.

As on the command line, a batch is identified by its file's name and requests. So the same file runs only the lines
that have not had their effects. Another file is another batch, unless it is a batch's result, or the user chooses the
batch that it corrects. If the request has an ``Idempotency-Key``, that key identifies the batch instead.
"""

import asyncio
from dataclasses import replace
from typing import Annotated, Literal

from pydantic import Base64Bytes, Field, JsonValue
from starlette.responses import JSONResponse, Response

from countermand.agents.batch import client as batches
from countermand.agents.batch.amendments import BatchConflict, DuplicateLines
from countermand.agents.batch.batch_file import BatchFile, read_batch
from countermand.agents.batch.launch import default_batch_id, start_file
from countermand.agents.batch.lines import BatchLine, InvalidBatchLine
from countermand.agents.batch.result_sheet import as_csv, as_xlsx, read_result_sheet
from countermand.agents.batch.state import BatchSettings
from countermand.agents.batch.store import BatchNotFound, load_batch
from countermand.agents.batch.templates import LineTemplates, Wording
from countermand.agents.chat.session_state import MAX_TEXT
from countermand.saga.model.access import Ownership
from countermand.saga.model.ids import queue_of_batches
from countermand.saga.model.types import FrozenModel
from countermand.saga.records.jobs import ownership_of_batch
from countermand.servers.access.users import MESSAGE_COST, Permission
from countermand.servers.web.endpoints import BatchRefInput, Name, key_of
from countermand.servers.web.site import RequestContext
from countermand.servers.web.views import as_json

MAX_BYTES = 8 * 2**20
_SHOWN = 20

_Template = Annotated[str, Field(max_length=MAX_TEXT)]


class BatchUpload(FrozenModel):
    """A file, as text in ``content`` or as ``base64``. The other fields are like the options of ``batch run``."""

    name: str = Field(min_length=1, max_length=255)
    content: str = ""
    base64: Base64Bytes = b""
    prompt: _Template | None = None
    id: _Template | None = None
    batch: Name | None = None
    again: bool = False


class ResultInput(BatchRefInput):
    """A batch's result sheet in one format."""

    form: Literal["csv", "xlsx"]


async def check(call: RequestContext, upload: BatchUpload) -> JsonValue:
    """Validate a batch file and return a preview of its lines and problems. Nothing is started."""
    file = await _read(call, upload)
    batch_id = await _batch_id(call, upload, file)
    return {
        "batch": batch_id,
        "known": await ownership_of_batch(call.site.client, batch_id) is not None,
        "lines": len(file.valid),
        "first": [{"number": line.number, "text": line.text} for line in file.valid[:_SHOWN]],
        "invalid": len(file.bad),
        "problems": [as_json(line) for line in file.bad[:_SHOWN]],
    }


async def start(call: RequestContext, upload: BatchUpload) -> JsonValue | Response:
    """Run the file with the server's graph and model, unless any of its lines is invalid."""
    file = await _read(call, upload)
    file.require_all_valid()
    batch_id = await _batch_id(call, upload, file)
    await check_policy(call, batch_id)

    chat = call.site.template
    settings = BatchSettings(
        model=chat.model, graph=chat.graph, principal=call.user.principal, options=chat.options, title=upload.name
    )
    queue = queue_of_batches(chat.task_queue)
    try:
        started = await start_file(chat.client, batch_id, file, settings, task_queue=queue, again=upload.again)
    except DuplicateLines as duplicates:
        # The page offers to continue that batch.
        error = {"message": f"{upload.name}: {duplicates}; nothing was started", "batch": duplicates.batch}
        return JSONResponse({"error": error}, status_code=409)
    return {"batch": batch_id, "started": started}


async def result(call: RequestContext, given: ResultInput) -> Response:
    """Download the user's own sheet, with each row's result."""
    rows = await read_result_sheet(call.site.client, given.batch)
    content = await asyncio.to_thread(as_csv if given.form == "csv" else as_xlsx, rows)
    disposition = f'attachment; filename="{given.batch}.{given.form}"'
    return Response(content, media_type="application/octet-stream", headers={"content-disposition": disposition})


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


async def _read(call: RequestContext, upload: BatchUpload) -> BatchFile:
    call.site.access.quotas.spend(call.user, MESSAGE_COST)
    wording = Wording(prompt=upload.prompt, templates=LineTemplates(id=upload.id))
    content = upload.base64 or upload.content.encode()
    file = await asyncio.to_thread(read_batch, content, wording, name=upload.name)
    return replace(file, lines=[*map(_without_options, file.lines)])


def _without_options(line: BatchLine) -> BatchLine:
    """Unlike on the command line, a line may choose neither its model nor its attempts."""
    for field, value in ("model", line.model), ("max_attempts", line.max_attempts):
        if value is not None:
            reason = "the server chooses it: remove this field"
            return line.model_copy(update={"problem": InvalidBatchLine(number=line.number, field=field, reason=reason)})
    return line


async def _batch_id(call: RequestContext, upload: BatchUpload, file: BatchFile) -> str:
    """Return the id of an upload's batch. Raises ``RequestDenied`` unless the user may operate that batch."""
    chat = call.site.template
    if named := upload.batch or file.result_of:
        await BatchRefInput(batch=named).check(call, Permission.OPERATE)
        return named
    if key := key_of(call):
        return await batches.batch_of_request(
            chat.client,
            key,
            file.lines,
            application=chat.task_queue,
            graph=chat.graph.name,
            principal=call.user.principal,
        )
    batch_id = await default_batch_id(chat.client, file, call.user.tenant)
    # A batch that does not exist yet will be this user's.
    owner = await ownership_of_batch(chat.client, batch_id) or Ownership.of(call.user.principal)
    call.user.check(Permission.OPERATE, owner, f"batch {batch_id!r}")
    return batch_id
