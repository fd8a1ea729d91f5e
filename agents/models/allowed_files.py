"""Which files a worker's models may use: ``script:PATH`` reads one.

Everyone who can start a workflow chooses the names of its models. So a worker only uses a file if its own user allowed
it: by naming the model in a command, which leaves a grant in the state folder, or by the variable ``MODEL_FOLDER``.
"""

import hashlib
import os
from contextlib import AbstractContextManager
from contextvars import ContextVar
from pathlib import Path

from countermand._files import make_private_folder
from countermand.agents.models.failures import ModelUnavailable
from countermand.saga.model.toolset import bound

MODEL_FOLDER = "COUNTERMAND_MODEL_FOLDER"
"""The variable for a folder whose scripts every workflow may use."""

_EXTENSIONS = frozenset({".yaml", ".yml", ".json"})
"""The extensions of scripts. A workflow can't make a worker read other files in the ``MODEL_FOLDER``."""

_GRANTS = "models"
"""The folder, within the state folder, that has one empty file for each model that the user has allowed."""

_grant_folder: ContextVar[Path | None] = ContextVar("grant_folder", default=None)


def uses_file(name: str) -> bool:
    """Whether a model's name contains a path."""
    return name.partition(":")[0] == "script"


def script_version(name: str) -> int:
    """Return when a model's script was last edited, so that a worker reads it again; 0 for other models."""
    kind, _, path = name.partition(":")
    if kind != "script" or not Path(path).is_file():
        return 0
    return Path(path).stat().st_mtime_ns


def grant_model(name: str, state_folder: Path) -> None:
    """Allow this user's workers to use the files of exactly this model."""
    if uses_file(name):
        grant = _grant(name, state_folder)
        make_private_folder(grant.parent)
        grant.touch(mode=0o600)


def model_grants_in(state_folder: Path) -> AbstractContextManager[None]:
    """Return a context manager in which the state folder's model grants apply. Run the worker inside it."""
    return bound(_grant_folder, state_folder)


def check_model_files(name: str) -> None:
    """Check that a workflow may use the model's files.

    Raises:
        ModelUnavailable: It may not. The message is the same whether or not the file exists.
    """
    if not uses_file(name) or _is_granted(name) or _is_in_model_folder(name):
        return
    raise ModelUnavailable(
        "script: this worker does not use the files of models that a workflow names: name the model in a command on "
        f"the worker's machine, or set {MODEL_FOLDER} where the worker runs"
    )


def _is_granted(name: str) -> bool:
    state_folder = _grant_folder.get()
    return state_folder is not None and _grant(name, state_folder).is_file()


def _is_in_model_folder(name: str) -> bool:
    folder = os.environ.get(MODEL_FOLDER)
    if not folder:
        return False
    # The paths are resolved, so that no link leads out of the folder.
    file = Path(name.removeprefix("script:")).resolve()
    return file.is_relative_to(Path(folder).resolve()) and file.suffix in _EXTENSIONS


def _grant(name: str, state_folder: Path) -> Path:
    """The empty file whose existence allows a model."""
    return state_folder / _GRANTS / hashlib.sha256(name.encode()).hexdigest()
