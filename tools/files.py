"""Undo for the file tools of ``deepagents`` and of LangChain's toolkit, neither of which is imported.

Each call has a folder under its key, with copies of its files and a ``_Record``. The record is written before the
effect, completed after it, and remains as a tombstone that refuses a late call.
"""

import asyncio
import fcntl
import os
import re
import shutil
import stat
import time
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import contextmanager, suppress
from copy import copy
from functools import cache
from hashlib import file_digest, sha256
from pathlib import Path, PurePosixPath
from typing import Annotated, Any, Literal, TypeVar, cast

from langchain_core.tools import BaseTool, StructuredTool
from langgraph.prebuilt import ToolRuntime
from pydantic import AfterValidator, BaseModel, create_model

from countermand._files import make_private_folder
from countermand.saga.model.conflicts import Conflict, Difference
from countermand.saga.model.errors import ToolDeclarationError, ToolRefused, ToolUnavailable, UndoConflict
from countermand.saga.model.options import Guarantees
from countermand.saga.model.outlook import Cell, Outlook
from countermand.saga.model.types import StepContext, Undone
from countermand.tools.decorator import compensable
from countermand.tools.langchain.saga_tool import error_in, text_of

__all__ = ["undoable"]

T = TypeVar("T")

_SOURCE, _TARGET, _PATH = "source_path", "destination_path", "file_path"
_CHANGES = {
    **dict.fromkeys(("write_file", "edit_file", "delete", "file_delete"), (_PATH,)),
    "copy_file": (_TARGET,),
    # The undo keeps this order, so the content always exists under one of the names.
    "move_file": (_SOURCE, _TARGET),
}
_NO_FILE = "not a regular file"
_MAX_BYTES, _DAY, _SPARE_DAYS = 100_000_000, 86_400, 30


def undoable(files: T) -> T:
    """Make each call that writes, edits, copies, moves or deletes a file a step, whose undo restores the exact bytes.

    A call that could not be undone exactly is refused. If a file has changed since the call, the undo changes nothing,
    and the saga reports the step as a residual. Call this at import time, so that every process has the undos.

    Args:
        files: A ``FilesystemMiddleware`` of ``deepagents`` over a ``FilesystemBackend``, or the list of tools of a
            ``FileManagementToolkit`` with a ``root_dir``.

    Returns:
        A copy in which the tools that write are declared.

    Raises:
        ToolDeclarationError: The tools have no root folder on this machine.
    """
    if isinstance(files, Sequence):
        tools = cast("Sequence[BaseTool]", files)
        return cast("T", [_declare(tool, getattr(tool, "root_dir", None)) for tool in tools])
    middleware = cast("Any", copy(files))
    backend = getattr(middleware, "backend", None)
    if not getattr(backend, "virtual_mode", False):
        raise ToolDeclarationError(
            "undoable() needs a file toolkit's get_tools(), or middleware over a FilesystemBackend with "
            "virtual_mode=True"
        )
    middleware.tools = [_declare(tool, middleware.backend.cwd, virtual=True) for tool in middleware.tools]
    return middleware


def _declare(tool: BaseTool, root_dir: str | Path | None, *, virtual: bool = False) -> BaseTool:
    """Declare a file tool with its undo, if it writes. With ``virtual``, the tool takes "/" for the root."""
    if tool.name not in _CHANGES:
        return tool
    if root_dir is None:
        raise ToolDeclarationError(f"tool {tool.name!r} could write anywhere: give its toolkit a root_dir")
    root, changes = Path(root_dir).resolve(), _CHANGES[tool.name]
    # A relative root would follow the working directory.
    tool = tool if virtual else tool.model_copy(update={"root_dir": str(root)})

    def spelled(given: str) -> str:
        """Normalize a path, so that each file has one lock. A path that ``deepagents`` would reject is unchanged."""
        if virtual:
            return given if re.match(r"~|[a-zA-Z]:", given) else str(PurePosixPath("/", given.lstrip("/")))
        return str(Path(given).relative_to(root) if Path(given).is_relative_to(root) else Path(given))

    def run(idempotency_key: str, runtime: ToolRuntime[Any, Any] = cast("Any", None), **arguments: Any) -> str:  # noqa: ANN401, B008
        paths = {name: root / (arguments[name].lstrip("/") if virtual else arguments[name]) for name in named}
        given = arguments | ({"runtime": runtime} if virtual else {})
        # The declared tool has already told the callbacks of this call.
        return _call(idempotency_key, root, paths, changes, lambda: tool.invoke(given, {"callbacks": []}))

    schema = cast("type[BaseModel]", tool.args_schema)
    named = [name for name in (_PATH, _SOURCE, _TARGET) if name in schema.model_fields]
    fields: dict[str, Any] = {
        name: (Annotated[str, AfterValidator(spelled)], schema.model_fields[name]) for name in named
    }
    schema = create_model(schema.__name__, __base__=schema, idempotency_key=str, **fields)
    prefix = re.sub("[{}]", "_", f"file:{root}{'' if virtual else '/'}")
    declare = compensable(
        undo=restore_files,
        probe=_find,
        guarantees=Guarantees(idempotent=True, rejects_late_calls=True),
        cost="free",
        alternatives=tool.args.keys() - changes,
        locks=[f"{prefix}{{{name}}}" for name in changes],
    ).with_preview(_preview)
    return declare(StructuredTool(name=tool.name, description=tool.description, args_schema=schema, func=run))


class _Record(BaseModel):
    """A call's phase, its files' states before and after (see ``_state_of``), and its new folders, innermost first."""

    phase: Literal["new", "started", "done", "undoing", "closed"] = "new"
    before: dict[Path, str] = {}
    after: dict[Path, str] = {}
    folders: list[Path] = []
    result: str = ""

    def save(self, folder: Path, **changes: object) -> "_Record":
        record = self.model_copy(update=changes)
        (folder / "next").write_text(record.model_dump_json(), "utf-8")
        _sync(folder / "next")
        (folder / "next").replace(folder / "record")
        _sync(folder, folder.parent)
        return record

    def now(self) -> dict[Path, str]:
        return {path: _state_of(path) for path in self.before}


def _call(key: str, root: Path, paths: Mapping[str, Path], changes: Sequence[str], effect: Callable[[], object]) -> str:
    with _opened(key) as (folder, record):
        if record.phase == "done":
            return record.result
        if record.phase == "closed":
            raise ToolRefused("this call was already refused or undone")
        if record.phase == "undoing" or record.now() != record.before:
            raise ToolUnavailable("an earlier attempt was cut off, and may have changed the file")
        try:
            if record.phase == "new":
                _check(root, list(paths.values()))
                record = _save_copies(folder, [paths[name] for name in changes])  # noqa: PLW2901 - its next phase
            result = effect()
            text = text_of(result)
        except Exception as error:  # noqa: BLE001 - whatever has failed, the files are put back
            result, text = None, f"Error: {error}"
        _sync(*record.before, *(path.parent for path in (*record.before, *record.folders)))
        if error_in(result) is None and not text.startswith("Error"):
            return record.save(folder, phase="done", after=record.now(), result=text).result
        try:
            _restore(folder, record.model_copy(update={"after": record.now()}))
        except ToolRefused as conflict:
            # A refusal would say that the call has left nothing.
            raise ToolUnavailable(str(conflict)) from None
    raise ToolRefused(text)


def _check(root: Path, paths: Sequence[Path]) -> None:
    """Refuse paths outside the root, or with links, backslashes or "..": a tool might resolve these differently."""
    for path in paths:
        if not path.is_relative_to(root) or path.resolve() != path or "\\" in str(path) or path.is_relative_to(_home()):
            raise ToolRefused("the path must be inside the root, without symbolic links, backslashes or '..'")
        name, parent = path.relative_to(root), next(parent for parent in path.parents if parent.exists())
        if not os.access(parent, os.W_OK):
            raise ToolRefused(f"{name} was not changed, because an undo could not restore it: its folder is read-only")
        if path.exists():
            found = path.stat()
            if not stat.S_ISREG(found.st_mode) or found.st_nlink > 1:
                raise ToolRefused(f"{name} is a folder, a special file or a hard link: name a regular file")
            if found.st_size > _MAX_BYTES:
                raise ToolRefused(
                    f"{name} was not changed, because an undo could not restore it: it has over {_MAX_BYTES:,} bytes"
                )
            if any(other != path and other.exists() and other.samefile(path) for other in paths):
                raise ToolRefused(f"both paths name {name}")


def _save_copies(folder: Path, paths: Sequence[Path]) -> _Record:
    for number, path in enumerate(dict.fromkeys(paths)):
        if path.exists():
            _copy(path, folder / str(number))
    before = {path: _state_of(folder / str(number)) for number, path in enumerate(dict.fromkeys(paths))}
    if any(_state_of(path) != state for path, state in before.items()):
        raise ToolRefused("the file is being changed, or its mode and owner can't be saved")
    folders = [parent for path in paths for parent in path.parents if not parent.exists()]
    return _Record().save(folder, phase="started", before=before, folders=folders)


def restore_files(call: StepContext, result: object) -> Undone:
    """Restore the files as they were before the call, unless somebody has changed them since."""
    with _opened(call.step_key) as (folder, record):
        if record.phase == "new" and result is not None:
            raise ToolRefused(f"the call's copies are not in {folder}: they have expired, or are on another machine")
        _restore(folder, record, call.overwrite)
        return Undone(effective=record.phase not in {"new", "closed"})


def _restore(folder: Path, record: _Record, overwrite: str | None = None) -> None:
    now = record.now()
    stale = [path for path in now if now[path] != record.before[path]]
    # After a crash, some files may be restored already. Without ``after``, any difference may be a person's work.
    compared = stale if record.phase == "undoing" or not stale else now
    without_folder = [path for path in stale if not path.parent.is_dir()]
    if changed := [path for path in compared if now[path] != record.after.get(path) or path in without_folder]:
        conflict = Conflict.of(
            [_difference(record, path, now) for path in changed],
            can_be_overwritten=not without_folder and _NO_FILE not in now.values(),
        )
        if overwrite is None or overwrite != conflict.fingerprint:
            why = "has changed since the call" if record.after else "may have changed since the call was cut off"
            raise UndoConflict(f"{changed[0]} {why}, so nothing was restored; the copies are in {folder}", conflict)
    if stale:
        record.save(folder, phase="undoing")
    for number, path in enumerate(record.before):
        if path in stale and record.before[path]:
            _copy(folder / str(number), temporary := path.with_name(f".undo-{folder.name}"))
            # Build tools must notice the change.
            os.utime(temporary)
            temporary.replace(path)
        elif path in stale:
            path.unlink()
    for created in record.folders:
        if created.is_dir() and created.resolve() == created and not any(created.iterdir()):
            created.rmdir()
    _sync(*(path.parent for path in (*stale, *record.folders)))
    _Record().save(folder, phase="closed")
    for saved in folder.glob("[0-9]"):
        saved.unlink()


async def _preview(call: StepContext) -> Outlook:
    def look() -> Outlook:
        with _opened(call.step_key) as (folder, record):
            if record.phase == "new":
                raise ToolRefused(
                    f"the call's copies are not in {folder}: they have expired, or are on another machine"
                )
            now = record.now()
            differences = [_difference(record, path, now) for path in now]
            return Outlook(is_gone=not differences, cells=tuple(Cell.of("file", each) for each in differences))

    return await asyncio.to_thread(look)


def _difference(record: _Record, path: Path, now: Mapping[Path, str]) -> Difference:
    ours = record.after.get(path)
    return Difference(name=str(path), old=record.before[path] or None, ours=ours or None, current=now[path] or None)


def _find(call_key: str) -> str | None:
    with _opened(call_key) as (_, record):
        is_gone = record.now() == record.before != record.after and not any(map(Path.exists, record.folders))
        if is_gone or record.phase in {"new", "closed"}:
            return None
        if not record.result:
            raise ToolUnavailable("the call was cut off, and may have changed its file")
        return record.result


def _state_of(path: Path) -> str:
    """The mode, owner and hash of a file; empty if there is none."""
    if os.path.realpath(path) != str(path) or (path.exists() and not path.is_file()):
        return _NO_FILE
    if not path.exists():
        return ""
    with path.open("rb") as file:
        found = os.fstat(file.fileno())
        return f"{found.st_mode:o} {found.st_uid}:{found.st_gid} {file_digest(file, 'sha256').hexdigest()}"


def _copy(source: Path, target: Path) -> None:
    """Copy a file with its owner and mode. Raises if this process may not set them."""
    target.unlink(missing_ok=True)
    target.touch(0o600, exist_ok=False)
    shutil.copyfile(source, target)
    os.chown(target, source.stat().st_uid, source.stat().st_gid)
    shutil.copystat(source, target)
    _sync(target)


def _sync(*paths: Path) -> None:
    for path in paths:
        if path.is_file() or path.is_dir():
            descriptor = os.open(path, os.O_RDONLY)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)


def _home() -> Path:
    """Return the folder of the saved files, in ``Settings.state_folder``.

    It is not an argument, so that one undo serves every root in every process.
    """
    default = Path(os.environ.get("XDG_STATE_HOME") or "~/.local/state", "countermand")
    chosen = os.environ.get("COUNTERMAND_TEST_FOLDER") or os.environ.get("COUNTERMAND_STATE_FOLDER")
    return Path(chosen or default, "files").expanduser().resolve()


@contextmanager
def _opened(key: str) -> Generator[tuple[Path, _Record]]:
    """Yield a call's folder and record, under a lock that the calls, undos and probes of all processes share."""
    folder = _home() / sha256(key.encode()).hexdigest()[:32]
    make_private_folder(folder)
    with (folder.parent / "lock").open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        _remove_expired(folder.parent, int(time.time() // _DAY))
        saved = folder / "record"
        yield folder, _Record.model_validate_json(saved.read_bytes()) if saved.exists() else _Record()


@cache
def _remove_expired(home: Path, today: int) -> None:
    """Delete the saved files of sagas that can no longer be revoked. Runs once a day.

    A saga can be revoked for ``Settings.record_days`` after its end, which is later than its calls.
    """
    oldest = (today - float(os.environ.get("COUNTERMAND_RECORD_DAYS") or 180) - _SPARE_DAYS) * _DAY
    for folder in home.iterdir():
        with suppress(OSError):
            if folder.is_dir() and folder.stat().st_mtime < oldest:
                shutil.rmtree(folder)
