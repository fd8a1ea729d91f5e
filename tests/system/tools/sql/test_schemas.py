"""On PostgreSQL, a write is restored exactly, refused before its effect, or reported as a conflict."""

import pytest

from countermand.tools.sql import Rows
from tests.support.sql.calls import OtherProgram, call
from tests.support.sql.schemas import POSTGRESQL, Parent, T


@pytest.mark.parametrize("url", ["postgresql"], indirect=True)
@pytest.mark.parametrize("name", POSTGRESQL)
async def test_a_write_ends_as_it_must(name: str, other: OtherProgram) -> None:
    await POSTGRESQL[name].check(other)


async def test_the_orm_overwrites_no_change_since_its_read(other: OtherProgram) -> None:
    other.run(T)
    concurrent = iter(["UPDATE t SET n = n + 10"])

    def credit(rows: Rows) -> None:
        parent = rows.session.get_one(Parent, 1)
        other.run(next(concurrent, ""))
        parent.number += 100

    await call(credit)

    assert other.column("SELECT n FROM t WHERE id = 1") == [111]
