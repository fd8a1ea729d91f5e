"""Shared fixtures: the shop's database and team."""

from collections.abc import Generator, Iterable
from contextlib import contextmanager
from pathlib import Path

import pytest
from pydantic import BaseModel
from sqlalchemy import create_engine

import retail_desk
from countermand import Countermand, Team, Toolset
from countermand.agents import ServedGraph
from countermand.testing import database_rows
from retail_desk.desk import SHOP
from retail_desk.schema import TABLES
from retail_desk.seed import fill
from retail_desk.tools import TOOLS

from .cases import ALL, SHARED, SMALL_SET


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--full", action="store_true", help="fail every plan at every point")


def pytest_report_header() -> str:
    return f"plans: {sum(len(cases.plans) for cases in ALL)}" + (
        "" if SHARED.is_dir() else f" (without the gold plans: {SHARED} does not exist)"
    )


def by_row_name(models: Iterable[BaseModel]) -> dict[str, object]:
    """Models by table name and id, as in a snapshot."""
    rows = ((TABLES[type(model)], model.model_dump(mode="json")) for model in models)
    return {f"{table.name} {row[next(iter(table.primary_key)).name]}": row for table, row in rows}


class Shop:
    """The database under test."""

    async def snapshot(self) -> dict[str, object]:
        """All rows, by table and id."""
        return await database_rows(SHOP)

    @contextmanager
    def failing_at(self, step: int) -> Generator[None]:
        """Make that step of every saga fail, after its writes but before the commit."""
        self.write(
            f"CREATE TRIGGER failing_{step} BEFORE UPDATE ON countermand_journal "
            # The last group of a call's key begins with the step's number.
            f"WHEN NEW.key LIKE '%-{step:03x}0________' "
            # An integer overflow: unlike a constraint's, its error is not a refusal.
            "BEGIN SELECT abs(-9223372036854775807 - 1); END"
        )
        yield
        self.write(f"DROP TRIGGER failing_{step}")

    def write(self, statement: str) -> None:
        """Change the database as another program."""
        engine = create_engine(SHOP.url)
        with engine.begin() as connection:
            connection.exec_driver_sql(statement)
        engine.dispose()


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Shop:
    """An empty database for this test."""
    monkeypatch.setenv(SHOP.variable, f"sqlite:///{tmp_path}/shop.db")
    return Shop()


@pytest.fixture
def small_shop(shop: Shop) -> Shop:
    """A database with the data of the small set."""
    fill(SMALL_SET.shop)
    return shop


@pytest.fixture(scope="session")
def toolset() -> Toolset:
    """The tools that the fixture ``sagas`` serves."""
    return TOOLS


@pytest.fixture(scope="session")
def team() -> Team:
    """The team in team.yaml."""
    return Team.load(Path(retail_desk.__file__).with_name("team.yaml"))


@pytest.fixture
def desk(sagas: Countermand, team: Team) -> ServedGraph:
    """The team's graph, served by this test's application."""
    return sagas.serve(team.build(sagas), name="desk")


@pytest.fixture(scope="session")
def full(request: pytest.FixtureRequest) -> bool:
    """Whether to fail every plan at every point."""
    return bool(request.config.getoption("--full"))
