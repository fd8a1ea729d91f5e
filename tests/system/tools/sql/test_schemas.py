"""On PostgreSQL, a write is restored exactly, refused before its effect, or reported as a conflict."""

import pytest

from tests.support.sql_calls import OtherProgram
from tests.support.sql_schemas import POSTGRESQL


@pytest.mark.parametrize("url", ["postgresql"], indirect=True)
@pytest.mark.parametrize("name", POSTGRESQL)
async def test_a_write_ends_as_it_must(name: str, other: OtherProgram) -> None:
    await POSTGRESQL[name].check(other)
