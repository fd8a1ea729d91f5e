"""Toolsets combine, and reject whatever would make a name ambiguous."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from countermand import Toolset
from countermand.saga.model.errors import ToolDeclarationError
from tests.support.providers.account_tools import CHARGES


def test_a_tool_may_be_included_twice_but_not_with_a_namesake() -> None:
    assert list(Toolset(CHARGES["a"], Toolset(CHARGES["a"]))) == ["charge"]
    with pytest.raises(ToolDeclarationError, match="two different tools are named 'charge'"):
        Toolset(CHARGES["a"], Toolset(CHARGES["b"]))


def test_an_undo_with_the_name_of_a_tool_is_rejected() -> None:
    with pytest.raises(ToolDeclarationError, match=r"its undo 'charge\.undo' has the name of a tool"):
        Toolset(CHARGES["a"], replace(CHARGES["b"], name="charge.undo"))


async def test_a_lifespan_is_entered_once_however_often_it_is_included() -> None:
    events: list[str] = []

    @asynccontextmanager
    async def connect() -> AsyncGenerator[None]:
        events.append("open")
        yield
        events.append("close")

    tools = Toolset(lifespan=connect)
    for _ in range(2):
        async with Toolset(tools, tools).connected(), tools.connected():
            events.append("work")

    assert events == ["open", "work", "close"] * 2
