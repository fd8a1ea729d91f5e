"""Images and files in messages. A message has only their references; a graph's run reads their content.

As with the pages of a batch, each part of a file is the input of a workflow. So every worker can read it, it is
encrypted like a saga, and it is deleted when the namespace's retention ends.
"""

import hashlib
import uuid
from base64 import b64decode, b64encode
from collections.abc import Sequence
from typing import Annotated, Any

from cachetools import TTLCache
from langchain_core.messages import AnyMessage, HumanMessage
from pydantic import Field
from temporalio import activity
from temporalio.client import Client

from countermand.saga.history.temporal_queries import StoredData, if_found, read_start_input
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.masking import masked
from countermand.saga.model.types import FrozenModel

MAX_FILE_BYTES = 20_000_000
MAX_ATTACHMENTS = 10

_PART = 480_000
"""The size of one part of a stored file, in characters of base64; Temporal warns about larger payloads."""

_KEY = "countermand_attachments"
"""The key of the attachment references in a message's ``additional_kwargs``."""


class AttachmentRef(FrozenModel):
    """The reference to a stored file; ``ChatClient.attach`` returns it."""

    id: uuid.UUID
    name: str = Field(max_length=255)
    mime_type: str = Field(max_length=255)
    # The factor leaves room for base64, which is a third longer than the file.
    parts: int = Field(ge=1, le=2 * MAX_FILE_BYTES // _PART)
    # A message that is sent again has stored its files under new ids, so only their digests show that it is a repeat.
    sha256: str = Field(max_length=64, description="Of its content: a repeated message has stored its files again.")

    def workflow_ids(self, tenant: str) -> list[str]:
        """Return the ids of the workflows that store the file's parts.

        The caller supplies the tenant, so a reference can't reach another tenant's file.
        """
        return [f"file/{tenant}/{self.id}/{part}" for part in range(self.parts)]


Attachments = Annotated[
    tuple[AttachmentRef, ...], Field(max_length=MAX_ATTACHMENTS, exclude_if=lambda files: not files)
]
"""The files of a message, as a field of a model. The field is not serialized if there are none."""


async def store_file(
    client: Client, content: bytes, *, name: str, mime_type: str, tenant: str, task_queue: str
) -> AttachmentRef:
    """Store a file. Raises ``CountermandError`` if it is empty or too large."""
    if not 0 < len(content) <= MAX_FILE_BYTES:
        raise CountermandError(f"{name} has {len(content):,} bytes: attach a file of 1 to {MAX_FILE_BYTES:,} bytes")
    if _is_text(mime_type):
        # Secrets such as card numbers are masked before they are stored, as they are in a message's own text.
        content = masked(content.decode(errors="replace")).encode()

    encoded = b64encode(content).decode()
    parts = [encoded[start : start + _PART] for start in range(0, len(encoded), _PART)]
    sha256 = hashlib.sha256(content).hexdigest()
    attachment = AttachmentRef(id=uuid.uuid4(), name=name, mime_type=mime_type, parts=len(parts), sha256=sha256)

    for workflow_id, part in zip(attachment.workflow_ids(tenant), parts, strict=True):
        await client.start_workflow(StoredData.run, part, id=workflow_id, task_queue=task_queue)
    return attachment


def user_message(text: str, attachments: Sequence[AttachmentRef]) -> HumanMessage:
    """Build a user's message that holds references to its attachments, not their content."""
    references = [attachment.model_dump(mode="json") for attachment in attachments]
    return HumanMessage(text, additional_kwargs={_KEY: references} if references else {})


class AttachmentReader:
    """Reads attached files in an activity. It caches them, since every model call of a conversation sends them."""

    def __init__(self) -> None:
        self._parts = TTLCache[str, str](maxsize=4 * MAX_FILE_BYTES, ttl=600, getsizeof=len)

    async def inline(self, message: AnyMessage, tenant: str) -> AnyMessage:
        """Return the message with its attachment references replaced by content blocks that hold the files."""
        if _KEY not in message.additional_kwargs:
            return message
        files = [
            await self._block(AttachmentRef.model_validate(file), tenant) for file in message.additional_kwargs[_KEY]
        ]
        return HumanMessage([*files, {"type": "text", "text": message.text}])

    async def _block(self, file: AttachmentRef, tenant: str) -> dict[str, Any]:
        """Return a file as one of LangChain's content blocks."""
        content = await self._read_base64(file, tenant)
        if content is None:
            return {"type": "text", "text": f"(The file {file.name} is no longer stored.)"}
        if _is_text(file.mime_type):
            return {"type": "text", "text": f"The file {file.name}:\n{b64decode(content).decode(errors='replace')}"}
        kind = file.mime_type.partition("/")[0]
        if kind in {"image", "audio", "video"}:
            return {"type": kind, "base64": content, "mime_type": file.mime_type}
        return {"type": "file", "base64": content, "mime_type": file.mime_type, "filename": file.name}

    async def _read_base64(self, file: AttachmentRef, tenant: str) -> str | None:
        """Join a file's parts, from the cache or from Temporal; None if a part has expired."""
        content = ""
        for part_id in file.workflow_ids(tenant):
            part = self._parts.get(part_id)
            if not part:
                part = await if_found(read_start_input(activity.client(), part_id, str))
            if part is None:
                return None
            # Unlike an assignment, this does not extend the life of a cached part.
            self._parts.setdefault(part_id, part)
            content += part
        return content


def _is_text(mime_type: str) -> bool:
    return mime_type.startswith("text/") or mime_type in {"application/json", "application/xml", "application/yaml"}
