# pyright: basic
"""A coding agent for the folder ``workspace``. If its changes break the tests, they are undone."""

import argparse
import subprocess
import sys
from pathlib import Path
from typing import Any

from deepagents import create_deep_agent
from deepagents.backends import FilesystemBackend
from deepagents.middleware import FilesystemMiddleware

from countermand import Countermand, Principal, SagaReport, SagaRolledBack
from countermand.testing import load_model
from countermand.tools.files import undoable

WORKSPACE = Path(__file__).parent / "workspace"
USER = "developer"

backend = FilesystemBackend(root_dir=WORKSPACE, virtual_mode=True)
files = undoable(FilesystemMiddleware(backend=backend))

sagas = Countermand(name="coding-agent")
# So that undo.py, which builds no agent, has the undos of the file tools.
file_tools: list[Any] = [tool for tool in files.tools if tool.name in {"write_file", "edit_file", "delete"}]
sagas.add(*file_tools)


def tests_pass(_state: object, _report: SagaReport) -> bool:
    """Run the workspace's tests. They run code that the model has written, with the rights of this process."""
    command = [sys.executable, "-B", "-m", "doctest", *WORKSPACE.glob("*.py")]
    tests = subprocess.run(command, cwd=WORKSPACE, capture_output=True, timeout=20, check=False)  # noqa: S603
    return tests.returncode == 0


def work_on(request: str, model: str) -> None:
    agent = sagas.wrap(
        create_deep_agent(load_model(model), backend=backend, middleware=[files]),
        principal=Principal(user=USER),
        check=tests_pass,
        # A refused edit is no reason to undo the others: the model may find another way.
        rollback="on_error",
        reads=["ls", "read_file", "glob", "grep", "task", "write_todos"],
        undeclared="refuse",
    )
    try:
        state = agent.invoke({"messages": [{"role": "user", "content": request}]})
    except SagaRolledBack as rolled_back:
        print(f"{rolled_back.report.state}: {rolled_back.message}")
        for step in rolled_back.report.steps:
            print(f"  {step.no}. {step.tool}: {step.outcome}, undo: {step.compensation}")
    else:
        print(state["messages"][-1].text)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("request")
    parser.add_argument("--model", required=True, help="script:FILE, or a real model such as openai:gpt-5")
    arguments = parser.parse_args()
    work_on(arguments.request, arguments.model)
