"""docs/reference/settings.md lists every variable that the code reads."""

import re
from pathlib import Path

from countermand.runtime.doctor.facts import VARIABLES
from tests.unit.docs.settings_table import PAGE, settings_table

ROOT = Path(__file__).parents[3]


def test_the_page_has_the_table_of_todays_settings() -> None:
    assert settings_table() in PAGE.read_text("utf-8"), "run: python -m tests.unit.docs.settings_table"


def test_the_table_has_every_variable_that_the_code_names() -> None:
    folders = ("agents", "saga", "tools", "cache", "countermand")
    sources = [path for folder in folders for path in (ROOT / folder).rglob("*.py")]
    named = {name for path in sources for name in re.findall(r"COUNTERMAND_[A-Z_]*[A-Z]", path.read_text("utf-8"))}

    assert len(named) > 10
    assert named <= VARIABLES.keys()
