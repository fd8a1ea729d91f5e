"""A LangGraph whose internals may differ is rejected before anything runs."""

from importlib.metadata import version
from pathlib import Path

import pytest

from countermand import CountermandError
from countermand.application.langgraph_internals import TESTED, check_supported


def test_only_the_tested_release_and_its_patches_are_allowed() -> None:
    major, minor, _ = TESTED.split(".")
    following = f"{major}.{int(minor) + 1}"

    check_supported(version("langgraph"))
    with pytest.raises(CountermandError, match=f"install langgraph=={TESTED}"):
        check_supported(f"{following}.0")

    assert f'"langgraph>={TESTED},<{following}"' in (Path(__file__).parents[3] / "pyproject.toml").read_text()


def test_a_patch_release_that_renames_a_key_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("langgraph.pregel._loop.CONFIG_KEY_RESUMING", "__pregel_continuing")

    with pytest.raises(CountermandError, match="does not support"):
        check_supported(TESTED)
