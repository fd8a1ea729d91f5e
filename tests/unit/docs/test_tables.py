"""The tables of options and settings say what the code says."""

import re
from dataclasses import dataclass

import pytest

from countermand.runtime.doctor.facts import VARIABLES
from tests.unit.docs.blocks import ROOT, name_of
from tests.unit.docs.tables import COMMAND, GENERATED, PAGES, TABLES, options_table, with_current_tables


def test_the_pages_have_each_table_once_and_as_the_code_has_it() -> None:
    texts = {name_of(page): page.read_text("utf-8") for page in PAGES}
    placed = [found["name"] for text in texts.values() for found in GENERATED.finditer(text)]

    assert sorted(placed) == sorted(TABLES), "put the markers of each table into one page"
    assert [name for name, text in texts.items() if with_current_tables(text) != text] == [], f"run: {COMMAND}"


def test_an_option_without_a_description_is_an_error() -> None:
    @dataclass
    class Retries:
        """How a call is retried.

        Args:
            attempts: The most attempts.
        """

        attempts: int = 3
        jitter: bool = True

    with pytest.raises(LookupError, match=f"describe jitter in .*Retries.*{COMMAND}"):
        options_table(Retries)


def test_the_settings_have_every_variable_that_the_code_names() -> None:
    folders = ("agents", "saga", "tools", "cache", "countermand")
    sources = [path for folder in folders for path in (ROOT / folder).rglob("*.py")]
    named = {name for path in sources for name in re.findall(r"COUNTERMAND_[A-Z_]*[A-Z]", path.read_text("utf-8"))}

    assert len(named) > 10
    assert named <= set(VARIABLES)
