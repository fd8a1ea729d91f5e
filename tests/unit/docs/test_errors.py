"""The page of errors names everything that a user can meet, and quotes messages that exist."""

import re
from enum import StrEnum
from importlib import import_module
from pathlib import Path

import pytest

from countermand import SagaState
from countermand.saga import CauseKind
from countermand.saga.model.reports import ResidualStatus
from tests.support.reader import ANY_TEXT
from tests.unit.docs.blocks import ROOT, blocks_of, prose_of

PAGE = ROOT / "docs/errors.md"
FOLDERS = ("countermand", "agents", "saga", "tools", "cache")


def files_of_the_package(pattern: str) -> list[Path]:
    """Without the links in ``countermand``, which ``rglob`` does not follow."""
    return [path for folder in FOLDERS for path in (ROOT / folder).rglob(pattern)]


def public_errors() -> set[str]:
    """The exception classes that a package exports in its ``__init__.pyi``."""
    names: set[str] = set()
    for stub in files_of_the_package("__init__.pyi"):
        for module, name in re.findall(r"^from (\S+) import (\w+) as", stub.read_text("utf-8"), re.MULTILINE):
            exported = getattr(import_module(module), name)
            if isinstance(exported, type) and issubclass(exported, Exception):
                names.add(name)
    return names


def quoted_messages() -> list[str]:
    """The lines of the ``text`` blocks, and the code in the tables whose second column is "message"."""
    messages = [line for block in blocks_of(PAGE) if block.kind == "text" for line in block.text.splitlines()]
    for table in re.findall(r"^\| \w+ \| message \|.*?\n\n", prose_of(PAGE), re.MULTILINE | re.DOTALL):
        for row in table.strip().splitlines():
            messages += re.findall(r"`(.+?)`", row.split("|")[2])
    return messages


def test_every_public_error_is_on_the_page() -> None:
    errors = public_errors()

    assert "SagaRolledBack" in errors
    assert [name for name in sorted(errors) if f"`{name}`" not in prose_of(PAGE)] == []


@pytest.mark.parametrize("values", [CauseKind, ResidualStatus, SagaState])
def test_every_cause_status_and_failed_state_has_a_row(values: type[StrEnum]) -> None:
    needs_no_action = {SagaState.OPEN, SagaState.COMMITTED}
    rows = set(re.findall(r"^\| `(\w+)` \|", prose_of(PAGE), re.MULTILINE))

    assert set(values) - needs_no_action - rows == set()


def test_the_quoted_messages_are_in_the_code() -> None:
    code = "".join(path.read_text("utf-8") for path in files_of_the_package("*.py"))
    # A long message is split into string literals on adjacent lines.
    code = re.sub(r'"\n +f?"', "", code)
    phrases = [phrase.strip(" :.") for message in quoted_messages() for phrase in message.split(ANY_TEXT)]

    assert phrases
    assert [phrase for phrase in phrases if phrase not in code] == []
