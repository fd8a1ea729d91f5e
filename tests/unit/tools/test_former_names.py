"""A renamed tool stands in for its former names. tests/system/application/test_releases.py has whole releases."""

from typing import Any

import pytest

from countermand import Toolset, compensable
from countermand.saga.execution.activities import activities_of
from countermand.saga.model.tool_spec import DeclaredTool
from countermand.tools import ToolDeclarationError


def declare(name: str, formerly: Any = ()) -> DeclaredTool:
    def call(city: str) -> str:
        """Book a trip."""
        return city

    call.__name__ = name
    return compensable(undo=lambda _: None, formerly=formerly, refusals=())(call)


def test_a_worker_serves_a_renamed_tool_under_all_its_names() -> None:
    tools = Toolset(declare("third_name", formerly=["first_name", "second_name"]))

    assert [*tools] == ["third_name"]
    assert {tools.named(name).first_name for name in ("first_name", "second_name", "third_name")} == {"first_name"}
    assert {"first_name", "first_name.undo", "third_name.undo"} <= activities_of(tools.with_former_names).keys()


@pytest.mark.parametrize("other", [{"name": "taken_name"}, {"name": "rival_name", "formerly": "taken_name"}])
def test_a_former_name_belongs_to_one_tool(other: dict[str, str]) -> None:
    with pytest.raises(ToolDeclarationError, match="former name 'taken_name' is also that of another tool"):
        Toolset(declare("heir_name", formerly="taken_name"), declare(**other))


@pytest.mark.parametrize("formerly", ["same_name", "", [7]])
def test_a_former_name_is_another_name(formerly: object) -> None:
    with pytest.raises(ToolDeclarationError, match="formerly is "):
        declare("same_name", formerly=formerly)
