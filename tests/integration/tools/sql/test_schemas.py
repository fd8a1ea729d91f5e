"""On SQLite, a write is restored exactly, refused before its effect, or reported as a conflict."""

import pytest

from tests.support.sql.calls import OtherProgram
from tests.support.sql.schemas import SQLITE


@pytest.mark.parametrize("name", SQLITE)
async def test_a_write_ends_as_it_must(name: str, other: OtherProgram) -> None:
    await SQLITE[name].check(other)
