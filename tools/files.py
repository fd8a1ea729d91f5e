"""Undo for the file tools of ``deepagents`` and of LangChain's toolkit, neither of which is imported.

Each call has a folder under its key, with copies of its files and a ``_FileChangeRecord``. The process may die at any
moment, so the record's phase is saved before each change to the user's files::

    new ──> started ──> done ──> undoing ──> closed
            copies are  the tool  files are   nothing of the call remains;
            saved       has run   put back    a late call with this key is refused

Take ``write_file("notes.txt")``. The record keeps the file's state before and after the call: its mode, owner and
hash. The undo puts the copy back only if the file is still in the state after the call. Otherwise it is a conflict.
"""

import asyncio
import fcntl
import os
import re
import shutil
import stat
import time
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager, suppress
from copy import copy
from datetime import timedelta
from hashlib import file_digest, sha256
from pathlib import Path, PurePosixPath
from typing import Annotated, Any, Literal, Self, TypeVar, cast

from langchain_core.tools import BaseTool, StructuredTool
from langgraph.prebuilt import ToolRuntime
from pydantic import AfterValidator, BaseModel, ValidationError, create_model

from countermand._files import make_private_folder
from countermand.saga.model.changed_values import ChangedValue, UndoPreview
from countermand.saga.model.conflicts import NOT_KNOWN, Conflict, FieldDifference
from countermand.saga.model.errors import ToolDeclarationError, ToolRefused, ToolUnavailable, UndoConflict
from countermand.saga.model.tool_options import Guarantees
from countermand.saga.model.types import StepContext, UndoResult
from countermand.tools.adapters.call_context import record_retention
from countermand.tools.adapters.saga_tool import error_in, text_of
from countermand.tools.decorators import compensable

__all__ = ["undoable"]

T = TypeVar("T")

_SOURCE = "source_path"
_TARGET = "destination_path"
_PATH = "file_path"

_CHANGES = {
    **dict.fromkeys(("write_file", "edit_file", "delete", "file_delete"), (_PATH,)),
    "copy_file": (_TARGET,),
    # The undo keeps this order, so the content always exists under one of the names.
    "move_file": (_SOURCE, _TARGET),
}
"""For each tool that writes, the arguments that name the files which it changes."""

_NO_FILE = "not a regular file"
"""The state of a path at which there is a link, a folder or a special file."""

_MAX_BYTES = 100_000_000

_SPARE_TIME = timedelta(days=30)
"""How much longer than its record a saga's copies are kept, since a saga can end long after its calls."""


def undoable(files: T) -> T:
    """Make each call that writes, edits, copies, moves or deletes a file a step, whose undo restores the exact bytes.

    A call that could not be undone exactly is refused. If a file has changed since the call, the undo changes nothing,
    and the saga reports the step as a residual. Pass the graph to ``sagas.add``, so that other processes can undo
    its calls too.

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
    return cast("T", _undoable_middleware(files))


def _undoable_middleware(files: Any) -> object:  # noqa: ANN401 - deepagents is not imported
    """Return a copy of a ``FilesystemMiddleware`` whose tools are declared."""
    # Only in virtual mode does the backend keep all paths inside of its root folder.
    if not getattr(getattr(files, "backend", None), "virtual_mode", False):
        raise ToolDeclarationError(
            "undoable() needs a file toolkit's get_tools(), or middleware over a FilesystemBackend with "
            "virtual_mode=True"
        )

    def declare_all(tools: Iterable[BaseTool]) -> list[BaseTool]:
        return [_declare(tool, files.backend.cwd, virtual=True) for tool in tools]

    original_class: Any = files.__class__

    class UndoableFilesystemMiddleware(original_class):
        # ``create_deep_agent`` replaces its own middleware with the one of the same name.
        name = files.name

        def _create_tools(self) -> list[BaseTool]:
            # ``create_deep_agent(permissions=...)`` copies the middleware, and builds its tools again.
            return declare_all(original_class._create_tools(self))  # noqa: SLF001 - the overridden method

    middleware = copy(files)
    middleware.__class__ = UndoableFilesystemMiddleware
    middleware.tools = declare_all(files.tools)
    return middleware


def _declare(tool: BaseTool, root_dir: str | Path | None, *, virtual: bool = False) -> BaseTool:
    """Declare a file tool with its undo, if it writes.

    ``virtual`` is set for a tool of ``deepagents``, which takes "/" for the root, and needs a ``ToolRuntime``.
    Otherwise the tool is from LangChain's toolkit, and has the root in its own field ``root_dir``.
    """
    if tool.name not in _CHANGES:
        return tool
    if root_dir is None:
        raise ToolDeclarationError(f"tool {tool.name!r} could write anywhere: give its toolkit a root_dir")
    root = Path(root_dir).resolve()
    changes = _CHANGES[tool.name]
    if not virtual:
        # A relative root would follow the working directory.
        tool = tool.model_copy(update={"root_dir": str(root)})
    own_schema = cast("type[BaseModel]", tool.args_schema)
    path_arguments = [name for name in (_PATH, _SOURCE, _TARGET) if name in own_schema.model_fields]

    def normalized(given: str) -> str:
        return _virtual_path(given) if virtual else _relative_path(given, root)

    # A graph fills ``runtime``, and ``run`` passes it on to a tool of ``deepagents``. It has a default because the
    # toolkit's tools don't need it, and can be called without a graph.
    def run(idempotency_key: str, runtime: ToolRuntime[Any, Any] = cast("Any", None), **arguments: Any) -> str:  # noqa: ANN401, B008
        if virtual:
            paths = {name: root / arguments[name].lstrip("/") for name in path_arguments}
            given = arguments | {"runtime": runtime}
        else:
            paths = {name: root / arguments[name] for name in path_arguments}
            given = arguments
        # LangChain's callback handlers have seen this call of the declared tool, and must not see it a second time.
        return _call(idempotency_key, root, paths, changes, lambda: tool.invoke(given, {"callbacks": []}))

    # Paths are normalized when the arguments are parsed, so that each file has one lock, however a model spells it.
    fields: dict[str, Any] = {
        name: (Annotated[str, AfterValidator(normalized)], own_schema.model_fields[name]) for name in path_arguments
    }
    schema = create_model(own_schema.__name__, __base__=own_schema, idempotency_key=str, **fields)
    # A virtual path begins with its own slash. In a lock's template, a brace would begin an argument's name.
    lock_prefix = f"file:{root}" if virtual else f"file:{root}/"
    lock_prefix = re.sub("[{}]", "_", lock_prefix)
    # Say an edit is refused because its old text is not in the file, and the model tries again with another text. That
    # call replaces the refused one, so the run can still commit. A call that changes another file does not.
    all_but_changed_paths = tool.args.keys() - changes
    declare = compensable(
        undo=restore_files,
        probe=_probe,
        # The call's record provides both: a repeat gets the recorded result, and a closed record refuses the call.
        guarantees=Guarantees(idempotent=True, rejects_late_calls=True),
        cost="free",
        alternatives=all_but_changed_paths,
        locks=[f"{lock_prefix}{{{name}}}" for name in changes],
    ).with_preview(_preview)
    return declare(StructuredTool(name=tool.name, description=tool.description, args_schema=schema, func=run))


def _virtual_path(given: str) -> str:
    """Normalize a path of ``deepagents``. One with "~" or a drive letter stays as it is, for that tool to reject."""
    if re.match(r"~|[a-zA-Z]:", given):
        return given
    return str(PurePosixPath("/", given.lstrip("/")))


def _relative_path(given: str, root: Path) -> str:
    """Normalize a path of LangChain's toolkit, which may be absolute."""
    path = Path(given)
    if path.is_relative_to(root):
        return str(path.relative_to(root))
    return str(path)


class _FileChangeRecord(BaseModel):
    """What is known of one call. The module's docstring explains the phases, and ``_state_of`` the states.

    Attributes:
        before: The state of each file that the call changes. The copy of the n-th file is named ``n``, from 0.
        after: The states that the call has left; empty until it has ended.
        folders: The folders that the call has to create, innermost first.
        result: The tool's result, for a repeat of the call.
        retention: For how long the application that made the call can revoke its sagas.
    """

    phase: Literal["new", "started", "done", "undoing", "closed"] = "new"
    before: dict[Path, str] = {}
    after: dict[Path, str] = {}
    folders: list[Path] = []
    result: str = ""
    retention: timedelta = timedelta()

    @classmethod
    def load(cls, folder: Path) -> Self:
        """Read the record in a call's folder. Without one, the call is new."""
        saved = folder / "record"
        return cls.model_validate_json(saved.read_bytes()) if saved.exists() else cls()

    def save(self, folder: Path, **changes: object) -> "_FileChangeRecord":
        """Write and return a changed copy. It replaces the old file in one step, so a crash leaves a whole record."""
        record = self.model_copy(update=changes)
        (folder / "next").write_text(record.model_dump_json(), "utf-8")
        _sync(folder / "next")
        (folder / "next").replace(folder / "record")
        _sync(folder, folder.parent)
        return record

    def current_states(self) -> dict[Path, str]:
        return {path: _state_of(path) for path in self.before}


# The call.


def _call(key: str, root: Path, paths: Mapping[str, Path], changes: Sequence[str], effect: Callable[[], object]) -> str:
    """Run a file tool once for its key, after saving its files. If the tool fails, put them back and refuse the call.

    Args:
        key: The step's idempotency key.
        root: The folder that the tool must stay in.
        paths: The files that the call names, by argument.
        changes: The arguments whose files the call changes.
        effect: Runs the tool.
    """
    with _opened(key) as (folder, found):
        record = found
        if record.phase == "done":
            return record.result
        if record.phase == "closed":
            raise ToolRefused("this call was already refused or undone")
        # An attempt that died in the phase "started" is repeated, but only if it has not changed a file yet.
        if record.phase == "undoing" or record.current_states() != record.before:
            raise ToolUnavailable("an earlier attempt was cut off, and may have changed the file")

        try:
            if record.phase == "new":
                _check_paths(root, list(paths.values()))
                record = _save_copies(folder, [paths[name] for name in changes])
            result = effect()
            text = text_of(result)
        except Exception as error:  # noqa: BLE001 - whatever has failed, the files are put back
            result = None
            text = f"Error: {error}"
        _sync(*record.before, *(path.parent for path in (*record.before, *record.folders)))

        # These tools return their errors, and may do so after they have written.
        has_failed = error_in(result) is not None or text.startswith("Error")
        if not has_failed:
            record.save(folder, phase="done", after=record.current_states(), result=text)
            return text

        try:
            # With the current states as ``after``, whatever the tool has written counts as its own, not as a conflict.
            _restore(folder, record.model_copy(update={"after": record.current_states()}))
        except ToolRefused as conflict:
            # A refusal would say that the call has left nothing.
            raise ToolUnavailable(str(conflict)) from None
    raise ToolRefused(text)


def _check_paths(root: Path, paths: Sequence[Path]) -> None:
    """Raise ``ToolRefused`` unless each path is inside the root, and an undo could restore its file exactly."""
    for path in paths:
        # The tool might resolve a link, a backslash or ".." to another file than the one that we save.
        is_plain = path.is_relative_to(root) and path.resolve() == path and "\\" not in str(path)
        # The root may contain the folder of the saved copies.
        if not is_plain or path.is_relative_to(_home()):
            raise ToolRefused("the path must be inside the root, without symbolic links, backslashes or '..'")

        name = path.relative_to(root)
        nearest_folder = next(parent for parent in path.parents if parent.exists())
        if not os.access(nearest_folder, os.W_OK):
            raise ToolRefused(f"{name} was not changed, because an undo could not restore it: its folder is read-only")
        if not path.exists():
            continue

        found = path.stat()
        if not stat.S_ISREG(found.st_mode) or found.st_nlink > 1:
            raise ToolRefused(f"{name} is a folder, a special file or a hard link: name a regular file")
        if found.st_size > _MAX_BYTES:
            raise ToolRefused(
                f"{name} was not changed, because an undo could not restore it: it has over {_MAX_BYTES:,} bytes"
            )
        # On a file system that ignores case, two different paths can name one file.
        if any(other != path and other.exists() and other.samefile(path) for other in paths):
            raise ToolRefused(f"both paths name {name}")


def _save_copies(folder: Path, paths: Sequence[Path]) -> _FileChangeRecord:
    """Copy the files that a call is about to change into its folder, and record the call as started."""
    before: dict[Path, str] = {}
    for number, path in enumerate(dict.fromkeys(paths)):
        saved = folder / str(number)
        if path.exists():
            _copy(path, saved)
        before[path] = _state_of(saved)

    # The states are those of the copies, so this proves that each copy is exact.
    if any(_state_of(path) != state for path, state in before.items()):
        raise ToolRefused("the file is being changed, or its mode and owner can't be saved")

    new_folders: list[Path] = []
    for path in paths:
        new_folders += [parent for parent in path.parents if not parent.exists()]
    record = _FileChangeRecord(retention=record_retention.get())
    return record.save(folder, phase="started", before=before, folders=new_folders)


# The undo, its preview, and the probe.


def restore_files(call: StepContext, result: object) -> UndoResult:
    """Restore the files as they were before the call, unless somebody has changed them since."""
    with _opened(call.step_key) as (folder, record):
        # Without a record, either the call never arrived, or its record is lost. A result proves that it arrived.
        if record.phase == "new" and result is not None:
            raise _copies_missing(folder)
        _restore(folder, record, call.overwrite)
        return UndoResult(effective=record.phase not in {"new", "closed"})


def _copies_missing(folder: Path) -> ToolRefused:
    return ToolRefused(f"the call's copies are not in {folder}: they have expired, or are on another machine")


def _restore(folder: Path, record: _FileChangeRecord, overwrite: str | None = None) -> None:
    """Put a call's files back, remove its new folders, and close its record. This is safe to repeat after a crash.

    ``overwrite`` is the fingerprint of a conflict that an operator has chosen to overwrite.
    """
    current = record.current_states()
    to_restore = [path for path in current if current[path] != record.before[path]]
    _check_no_conflict(folder, record, current, to_restore, overwrite)

    if to_restore:
        record.save(folder, phase="undoing")
    for number, path in enumerate(record.before):
        if path not in to_restore:
            continue
        if record.before[path]:
            _put_back(folder / str(number), path)
        else:
            # The call has created this file.
            path.unlink()
    for created in record.folders:
        # A symbolic link may have taken the folder's place, and others may have put files into it.
        if created.is_dir() and created.resolve() == created and not any(created.iterdir()):
            created.rmdir()
    _sync(*(path.parent for path in (*to_restore, *record.folders)))

    _FileChangeRecord().save(folder, phase="closed")
    for saved in folder.glob("[0-9]"):
        saved.unlink()


def _check_no_conflict(
    folder: Path,
    record: _FileChangeRecord,
    current: Mapping[Path, str],
    to_restore: Sequence[Path],
    overwrite: str | None,
) -> None:
    """Raise ``UndoConflict`` if the files are not as the call has left them, unless an operator has accepted that."""
    if not to_restore:
        return
    # After a crash in an undo, some files are restored already. That is not a change by somebody else.
    compared = to_restore if record.phase == "undoing" else list(current)
    without_folder = [path for path in to_restore if not path.parent.is_dir()]
    # An interrupted call has no states in ``after``. Any difference may then be a person's work.
    changed = [path for path in compared if current[path] != record.after.get(path) or path in without_folder]
    if not changed:
        return

    conflict = Conflict.of(
        [_difference(record, path, current) for path in changed],
        # A copy can't be put into a folder that is gone, nor in the place of a link or a folder.
        can_be_overwritten=not without_folder and _NO_FILE not in current.values(),
    )
    if overwrite is not None and overwrite == conflict.fingerprint:
        return
    why = "has changed since the call" if record.after else "may have changed since the call was cut off"
    raise UndoConflict(f"{changed[0]} {why}, so nothing was restored; the copies are in {folder}", conflict)


def _put_back(saved: Path, path: Path) -> None:
    """Replace a file with its saved copy in one step, so that a crash never leaves half a file."""
    temporary = path.with_name(f".undo-{saved.parent.name}")
    _copy(saved, temporary)
    # The file gets the current time, because build tools must notice the change.
    os.utime(temporary)
    temporary.replace(path)


async def _preview(call: StepContext) -> UndoPreview:
    """Show what the undo of a committed call would find."""

    def build_preview() -> UndoPreview:
        with _opened(call.step_key) as (folder, record):
            if record.phase == "new":
                raise _copies_missing(folder)
            current = record.current_states()
            differences = [_difference(record, path, current) for path in current]
            # The record of a call that was undone lists no files.
            return UndoPreview(
                is_gone=not differences, cells=tuple(ChangedValue.of("file", each) for each in differences)
            )

    return await asyncio.to_thread(build_preview)


def _difference(record: _FileChangeRecord, path: Path, current: Mapping[Path, str]) -> FieldDifference:
    """The three states of a file, for a person to read. None means that there is no file."""
    return FieldDifference(
        name=str(path),
        old=record.before[path] or None,
        ours=record.after.get(path, NOT_KNOWN) or None,
        current=current[path] or None,
    )


def _probe(call_key: str) -> str | None:
    """Return the result of the call with this key, or None if nothing of that call remains."""
    with _opened(call_key) as (_, record):
        if record.phase in {"new", "closed"}:
            return None

        # A call that wrote the very content which the file had is done, although its file is as it was before.
        is_as_before = record.current_states() == record.before and record.before != record.after
        if is_as_before and not any(folder.exists() for folder in record.folders):
            return None
        if not record.result:
            raise ToolUnavailable("the call was cut off, and may have changed its file")
        return record.result


# Files and folders.


def _state_of(path: Path) -> str:
    """The mode, owner and hash of a file; empty if there is none."""
    is_behind_link = os.path.realpath(path) != str(path)
    if is_behind_link:
        return _NO_FILE
    if not path.exists():
        return ""
    if not path.is_file():
        return _NO_FILE

    with path.open("rb") as file:
        found = os.fstat(file.fileno())
        return f"{found.st_mode:o} {found.st_uid}:{found.st_gid} {file_digest(file, 'sha256').hexdigest()}"


def _copy(source: Path, target: Path) -> None:
    """Copy a file with its owner and mode. Raises if this process may not set them."""
    target.unlink(missing_ok=True)
    # No other user can read the copy until it has the mode of its source.
    target.touch(0o600, exist_ok=False)
    shutil.copyfile(source, target)
    os.chown(target, source.stat().st_uid, source.stat().st_gid)
    shutil.copystat(source, target)
    _sync(target)


def _sync(*paths: Path) -> None:
    """Flush these files and folders to the disk, so that no record outlives a change that a power cut has lost."""
    for path in paths:
        if path.is_file() or path.is_dir():
            descriptor = os.open(path, os.O_RDONLY)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)


def _home() -> Path:
    """Return the folder of the saved files, in the state folder that the environment names.

    The folder is not an argument of ``undoable``, so that one undo serves every root in every process.
    """
    default = Path(os.environ.get("XDG_STATE_HOME") or "~/.local/state", "countermand")
    chosen = os.environ.get("COUNTERMAND_TEST_FOLDER") or os.environ.get("COUNTERMAND_STATE_FOLDER")
    return Path(chosen or default, "files").expanduser().resolve()


@contextmanager
def _opened(key: str) -> Generator[tuple[Path, _FileChangeRecord]]:
    """Yield a call's folder and record, under a lock that the calls, undos and probes of all processes share."""
    folder = _home() / sha256(key.encode()).hexdigest()[:32]
    make_private_folder(folder)
    with (folder.parent / "lock").open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield folder, _FileChangeRecord.load(folder)


def delete_expired_copies(retention: timedelta) -> None:
    """Delete the saved files of the sagas that can no longer be revoked. Workers call this, with their retention."""
    try:
        folders = [*_home().glob("*/")]
    except (OSError, RuntimeError):
        # This user has no home folder, or may not read it. No call has saved a file there either.
        return
    for folder in folders:
        # Another worker may be deleting the same folder. A record that can't be parsed is left alone.
        with suppress(OSError, ValidationError):
            age = timedelta(seconds=time.time() - folder.stat().st_mtime) - _SPARE_TIME
            # Applications share these folders, and the one that made the call may keep its sagas for longer.
            if age > retention and age > _FileChangeRecord.load(folder).retention:
                shutil.rmtree(folder)
