"""What a new process loads: no more than it needs."""

import subprocess
import sys

import pytest


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(
    ("imported", "absent"),
    [
        ("countermand", {"temporalio", "langgraph", "langchain_core", "sqlalchemy", "cryptography"}),
        (
            "countermand.saga.workflows.user_workflow",
            {"langgraph", "langchain_core", "sqlalchemy", "cryptography", "redis"},
        ),
        ("countermand.tools.decorators", {"langgraph", "langchain_core", "sqlalchemy", "cryptography", "redis"}),
        ("countermand.saga.client.saga_client", {"langgraph", "langchain_core"}),
        ("countermand.tools.builtin.toolset", {"langgraph", "langchain_core"}),
        ("countermand.application.client", {"sqlalchemy", "cryptography", "redis"}),
        ("countermand.runtime.serving", {"apprise", "fastmcp", "genai_prices", "pydantic_monty", "starlette"}),
    ],
)
def test_an_import_does_not_load_unneeded_packages(imported: str, absent: set[str]) -> None:
    program = f"import sys, {imported}; print(*{{name.partition('.')[0] for name in sys.modules}})"
    loaded = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout.split()

    assert not absent & set(loaded)


def test_a_worker_with_its_own_tools_does_not_import_the_demo() -> None:
    program = (
        "import sys, countermand.cli.main, countermand.cli.commands.worker as worker;"
        "countermand.CountermandPlugin(worker.load_tools('countermand.tools.builtin.toolset:BUILTIN'));"
        "print(*sorted(name for name in sys.modules if name.startswith('order_desk.')))"
    )
    loaded = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout.split()

    assert loaded == ["order_desk.cli"], "only the entry point with the help texts of its commands"
