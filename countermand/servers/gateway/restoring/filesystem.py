"""The preset for ``@modelcontextprotocol/server-filesystem``. It writes only UTF-8, and can't delete."""

import base64
import posixpath
import re
import uuid
from abc import ABC
from hashlib import sha256

from typing_extensions import override

from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.sizes import LARGEST_MAX_BYTES
from countermand.saga.model.types import JsonObject
from countermand.servers.gateway.restoring.base import Inexact, Restorer

_ABSENT: JsonObject = {"kind": "absent"}
_DIRECTORY: JsonObject = {"kind": "directory"}
_UNLISTABLE = re.compile(r"(?:ENOTDIR|ENOENT): [^']*'(.*)'", re.DOTALL)


class _Files(Restorer, ABC):
    @property
    def path(self) -> str:
        return str(self.args["path"])

    async def entry(self, path: str, *, with_text: bool = False) -> JsonObject:
        """What is at a path."""
        answer = await self.send("get_file_info", {"path": path})
        if answer.is_error:
            if answer.text.removeprefix("Error: ").startswith("ENOENT:"):
                return _ABSENT
            raise ToolRefused(answer.text)
        info = {name: value for name, _, value in (line.partition(": ") for line in answer.text.splitlines())}
        if info.get("isFile") != "true":
            return _DIRECTORY if info.get("isDirectory") == "true" else {"kind": "not a regular file"}
        if int(info["size"]) > LARGEST_MAX_BYTES:
            return {"kind": "too large to keep", "size": info["size"], "modified": info["modified"]}
        content = await self._bytes(path)
        try:
            if with_text:
                return {"kind": "text", "text": content.decode()}
        except UnicodeDecodeError:
            return {"kind": "not UTF-8", "sha256": sha256(content).hexdigest()}
        return {"kind": "file", "sha256": sha256(content).hexdigest()}

    async def resolved(self, path: str) -> str:
        """A path with its symbolic links resolved. The server reveals it only in the error of a listing."""
        # A directory can be listed, but no entry that it lacks.
        for suffix in ("", f"/{uuid.uuid4().hex}"):
            answer = await self.send("list_directory", {"path": path + suffix})
            if answer.is_error and (error := _UNLISTABLE.search(answer.text)):
                return error[1].removesuffix(suffix)
        raise Inexact(f"the server does not reveal whether {path} is a symbolic link")

    async def check_trash(self) -> None:
        """Raise ``Inexact`` unless something new can be taken away again."""
        if self.rule.trash is None or await self.entry(self.rule.trash) != _DIRECTORY:
            raise Inexact(f"{self.path} is new, and the server can't delete (set its trash: to an existing folder)")

    async def discard(self) -> None:
        """Move the new file or directory to the trash."""
        name = f"{uuid.uuid4().hex[:8]}-{posixpath.basename(self.path)[-60:]}"
        await self.call("move_file", source=self.path, destination=f"{self.rule.trash}/{name}")

    async def _bytes(self, path: str) -> bytes:
        # ``read_text_file`` replaces the bytes that are not UTF-8.
        match (await self.call("read_media_file", path=path)).answer:
            case {"content": [{"data": str(encoded)} | {"resource": {"blob": str(encoded)}}]}:
                return base64.b64decode(encoded)
            case _:
                raise Inexact(f"read_media_file did not return the bytes of {path}")


class EditFile(_Files):
    """Undone by writing the former text."""

    @override
    async def read(self) -> JsonObject:
        if self.rule.do == "edit_file" and self.args.get("dryRun"):
            return {}
        # By the time of the undo, a link on the way may lead to another file.
        return await self.entry(self.path, with_text=True) | {"path": await self.resolved(self.path)}

    @override
    async def check(self, before: JsonObject) -> None:
        if before.get("kind") in ("absent", "directory"):
            raise ToolRefused(f"there is no file {self.path}")
        if before and "text" not in before:
            raise Inexact(f"{self.path} is {before['kind']}")

    @override
    async def restore(self, before: JsonObject, current: JsonObject) -> None:
        await self.call("write_file", path=self.path, content=before["text"])


class WriteFile(EditFile):
    """Like an edit; a new file is moved to the trash."""

    @override
    async def check(self, before: JsonObject) -> None:
        await (self.check_trash() if before["kind"] == "absent" else super().check(before))

    @override
    def expected(self, before: JsonObject) -> JsonObject:
        return before | {"kind": "text", "text": self.args["content"]}

    @override
    async def restore(self, before: JsonObject, current: JsonObject) -> None:
        await (self.discard() if before["kind"] == "absent" else super().restore(before, current))


class CreateDirectory(_Files):
    """Undone by moving it to the trash, if it is still empty."""

    @override
    async def read(self) -> JsonObject:
        entry = await self.entry(self.path) | {"path": await self.resolved(self.path)}
        if entry["kind"] != "directory":
            return entry
        return entry | {"empty": not (await self.call("list_directory", path=self.path)).text}

    @override
    async def check(self, before: JsonObject) -> None:
        if before["kind"] == "absent":
            await self.check_trash()
            if await self.entry(f"{self.path}/..") != _DIRECTORY:
                raise ToolRefused(f"create the parent of {self.path} first, so that each directory can be undone")

    @override
    def expected(self, before: JsonObject) -> JsonObject:
        return before | _DIRECTORY | {"empty": True} if before["kind"] == "absent" else before

    @override
    async def restore(self, before: JsonObject, current: JsonObject) -> None:
        await self.discard()


class MoveFile(_Files):
    """Undone by moving it back."""

    @override
    async def read(self) -> JsonObject:
        ends = {end: str(self.args[end]) for end in ("source", "destination")}
        entries: JsonObject = {end: await self.entry(path) for end, path in ends.items()}
        return entries | {f"{end}_path": await self.resolved(path) for end, path in ends.items()}

    @override
    async def check(self, before: JsonObject) -> None:
        # Older versions of the server would overwrite it.
        if before["destination"] != _ABSENT:
            raise ToolRefused(f"{self.args['destination']} already exists")
        folder, name = posixpath.split(posixpath.normpath(str(self.args["source"])))
        if before["source_path"] != posixpath.join(await self.resolved(folder or "."), name):
            raise ToolRefused(
                f"{self.args['source']} is a symbolic link to, or another spelling of, {before['source_path']}, "
                "which the server would move instead: use that path if you mean it"
            )

    @override
    def expected(self, before: JsonObject) -> JsonObject:
        return {**before, "source": _ABSENT, "destination": before["source"]}

    @override
    async def restore(self, before: JsonObject, current: JsonObject) -> None:
        await self.call("move_file", source=self.args["destination"], destination=self.args["source"])


TOOLS: dict[str, type[Restorer]] = {
    "write_file": WriteFile,
    "edit_file": EditFile,
    "create_directory": CreateDirectory,
    "move_file": MoveFile,
}
