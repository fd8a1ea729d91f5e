"""The first answer to an interrupt counts in every process, also after its own process is killed."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from langgraph.types import Command
from temporalio.client import Client

from countermand import AnswerConflict, SagaState
from tests.support.own_graphs import GO, THREAD, settings_for
from tests.system.application import review_app


def test_only_the_same_answer_finishes_the_run_of_a_killed_process(
    temporal_local: Client, tmp_path: Path, pytestconfig: pytest.Config
) -> None:
    settings = settings_for(temporal_local, tmp_path)
    command = [sys.executable, "-m", review_app.__name__, tmp_path]
    environment = os.environ | settings.environment

    with review_app.review_graph(tmp_path, settings, lambda: None) as graph:
        graph.invoke(GO, THREAD)
        with subprocess.Popen(command, env=environment, cwd=pytestconfig.rootpath, stdout=subprocess.PIPE) as first:
            assert first.stdout is not None
            said = first.stdout.readline()
            first.kill()
        assert said == b"shipped\n"

        with pytest.raises(AnswerConflict):
            graph.invoke(Command(resume="refund"), THREAD)
        result = graph.invoke(Command(resume="ship"), THREAD)

    assert result.report.state is SagaState.COMMITTED
    assert sorted(effect.name.partition(".")[0] for effect in tmp_path.glob("*.effect")) == ["close", "ship"]
