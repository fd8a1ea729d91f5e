"""``--graph`` and ``check`` take what ``langgraph.json`` takes."""

import uuid
from contextlib import ExitStack
from pathlib import Path

import pytest

from countermand import CountermandError
from countermand.application.loading import load_application
from tests.support.own_graphs import simulated_settings

APP = """
import asyncio
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

from langgraph.graph import START, MessagesState, StateGraph


def builder(loop=None):
    async def answer(state, runtime):
        assert loop in (None, asyncio.get_running_loop()), "its clients belong to another loop"
        assert await runtime.store.asearch(("turns",)) == [], "its store is empty, and can be read"
        return {"messages": [("ai", f"turn {sum(message.type == 'human' for message in state['messages'])}")]}

    return StateGraph(MessagesState).add_node(answer).add_edge(START, "answer")


def with_config(config):
    assert config["configurable"].get("model") is None
    return builder().compile()


async def awaited(config, runtime):
    assert runtime.execution_runtime
    return builder(asyncio.get_running_loop())


@contextmanager
def entered():
    yield builder().compile()


@asynccontextmanager
async def async_entered(config):
    yield builder(asyncio.get_running_loop()).compile()
    Path(__file__).with_name("closed").touch()


async def broken():
    raise KeyError("API_KEY")
"""


@pytest.fixture
def app(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.syspath_prepend(tmp_path)
    file = tmp_path / f"app_{uuid.uuid4().hex}.py"
    file.write_text(APP)
    return file


@pytest.mark.real_temporal
@pytest.mark.parametrize("factory", ["async_entered", "with_config", "awaited", "entered"])
def test_a_factorys_graph_runs_on_its_loop_and_gets_a_store(app: Path, factory: str) -> None:
    with ExitStack() as resources:
        sagas, graph, _ = load_application(f"{app}:{factory}", resources)
        assert graph
        sagas.settings = simulated_settings(app.parent)
        with sagas:
            chat = sagas.chat(sagas.serve(graph, name="app"))
            answers = [chat.say("Hi").text for _ in range(2)]
        assert not app.with_name("closed").exists()

    assert answers == ["turn 1", "turn 2"]
    assert app.with_name("closed").exists() == (factory == "async_entered")


def test_a_factory_that_fails_is_named_in_one_line(app: Path) -> None:
    with ExitStack() as resources, pytest.raises(CountermandError, match=r":broken has raised KeyError: 'API_KEY'$"):
        load_application(f"{app}:broken", resources)
