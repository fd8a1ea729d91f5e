"""Whichever part is the first to need the state folder, other users can't enter it."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from countermand.agents.models.allowed_files import grant_model
from countermand.runtime.embedded.endpoints import make_folder
from countermand.saga.audit.keys import create_development_key
from countermand.saga.audit.log import SaltStore

CREATORS: dict[str, Callable[[Path], object]] = {
    "embedded servers": make_folder,
    "an audit key": create_development_key,
    "a database": lambda folder: SaltStore(folder / "salts.db").close(),
    "a model's grant": lambda folder: grant_model("script:/orders.yaml", folder),
}


@pytest.mark.parametrize("creator", CREATORS)
def test_a_state_folder_that_we_create_is_private(creator: str, tmp_path: Path) -> None:
    folder = tmp_path / "state" / "countermand"
    mask = os.umask(0)
    try:
        CREATORS[creator](folder)
    finally:
        os.umask(mask)

    assert {path.stat().st_mode & 0o777 for path in (folder, folder.parent)} == {0o700}
