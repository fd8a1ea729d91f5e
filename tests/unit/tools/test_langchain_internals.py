"""A LangChain that lacks a private name which Countermand uses is rejected when a tool is declared."""

import pytest
from langchain_core.tools import BaseTool, StructuredTool

from countermand import CountermandError, read_only
from countermand.tools.adapters.internals import check_supported


def look_up(room: int) -> str:
    return f"room {room} is free"


@pytest.mark.parametrize(
    "name", ["_injected_args_keys", "_filter_injected_args", "_to_args_and_kwargs", "_run", "_arun"]
)
def test_a_release_that_drops_a_name_is_rejected_in_one_line(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for kind in (StructuredTool, BaseTool):
        if name in vars(kind):
            monkeypatch.delattr(kind, name)
    check_supported.cache_clear()

    with pytest.raises(CountermandError, match=f"^Countermand .* does not support langchain-core .*'{name}'.*$"):
        read_only()(look_up)


def test_a_release_that_finds_no_injected_arguments_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(StructuredTool, "_injected_args_keys", frozenset[str]())
    check_supported.cache_clear()

    with pytest.raises(CountermandError, match="treat their arguments differently"):
        read_only()(look_up)
