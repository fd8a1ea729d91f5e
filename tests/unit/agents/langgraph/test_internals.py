"""A LangGraph whose internals may differ is rejected before anything runs."""

import os
import subprocess
import sys

import pytest

from countermand import CountermandError
from countermand.agents.langgraph.internals import check_supported


def test_the_installed_release_is_supported() -> None:
    check_supported()


def test_a_release_that_renames_a_key_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("langgraph.pregel.main.CONFIG_KEY_CACHE", "__pregel_store_of_nodes")
    check_supported.cache_clear()

    with pytest.raises(CountermandError, match="does not support"):
        check_supported()


def test_the_strict_setting_for_checkpoints_is_supported() -> None:
    program = "from countermand.agents.langgraph.internals import check_supported; check_supported()"

    subprocess.run([sys.executable, "-c", program], env={**os.environ, "LANGGRAPH_STRICT_MSGPACK": "true"}, check=True)
