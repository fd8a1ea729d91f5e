"""Secrets in files."""

from pathlib import Path

import pytest

from countermand.cli.main import SECRETS_FOLDER, load_secrets
from countermand.cli.terminal.console import CommandError


def test_each_file_named_like_a_variable_sets_it(tmp_path: Path) -> None:
    (tmp_path / "COUNTERMAND_TOKEN").write_text("from the file\n")
    (tmp_path / "OPENAI_API_KEY").write_text("from the file\n")
    (tmp_path / "postgres_password").write_text("of another program\n")
    (tmp_path / "..data").mkdir()  # as in a volume of Kubernetes
    environment = {SECRETS_FOLDER: str(tmp_path), "OPENAI_API_KEY": "set"}

    load_secrets(environment)

    assert environment == {
        SECRETS_FOLDER: str(tmp_path),
        "COUNTERMAND_TOKEN": "from the file",
        "OPENAI_API_KEY": "set",
    }


def test_a_folder_that_does_not_exist_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(CommandError, match=f"{SECRETS_FOLDER}: can't read .*/none: No such file"):
        load_secrets({SECRETS_FOLDER: str(tmp_path / "none")})
