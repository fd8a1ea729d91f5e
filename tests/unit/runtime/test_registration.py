"""A worker serves every workflow and activity of sagas, chats and batches."""

import ast
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from countermand import CountermandPlugin, Toolset, saga
from countermand.agents import batch, chat
from countermand.saga.audit.keys import create_development_key
from countermand.saga.audit.log import AuditLog


def defined_with(decorator: str) -> set[str]:
    """The names of the classes, functions and methods with a decorator. Those within a function are made per tool."""
    folders = [Path(package.__path__[0]) for package in (saga, chat, batch)]
    sources = [
        text for folder in folders for file in folder.rglob("*.py") if decorator in (text := file.read_text("utf-8"))
    ]
    nodes = [node for source in sources for node in ast.parse(source).body]
    nodes += [member for node in nodes if isinstance(node, ast.ClassDef) for member in node.body]
    return {
        node.name
        for node in nodes
        if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef)
        and any(ast.unparse(each).startswith(decorator) for each in node.decorator_list)
    }


@pytest.fixture
def plugin(tmp_path: Path) -> Iterator[CountermandPlugin]:
    create_development_key(tmp_path)
    audit = AuditLog.in_folder(tmp_path)
    yield CountermandPlugin(Toolset(), audit=audit, notify=["json://localhost"])
    audit.close()


def test_the_plugin_has_every_workflow(plugin: Any) -> None:
    assert {workflow.__name__ for workflow in plugin.workflows} == defined_with("workflow.defn")


def test_the_plugin_has_every_activity(plugin: Any) -> None:
    defined = defined_with("activity.defn")

    assert "dispatch_lines" in defined
    # ``signs_of_life.py`` serves this one on the task queue of its own process.
    assert defined - {activity.__name__ for activity in plugin.activities} == {"show"}
