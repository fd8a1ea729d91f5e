"""How the system tier is divided between processes."""

from pathlib import Path

import pytest

TIER = Path(__file__).parent


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """A folder with fixtures of its own runs in one process, so that its servers start once; otherwise a file does.

    Shallow paths start first: they have the tests of the whole system, which take longest.
    """
    depths: dict[pytest.Item, int] = {}
    for item in items:
        if item.path.is_relative_to(TIER):
            shares_fixtures = item.path.parent != TIER and item.path.with_name("conftest.py").exists()
            group = (item.path.parent if shares_fixtures else item.path).relative_to(TIER)
            item.add_marker(pytest.mark.xdist_group(".".join(group.parts)))
            depths[item] = len(group.parts)
    items.sort(key=lambda item: depths.get(item, 0))
