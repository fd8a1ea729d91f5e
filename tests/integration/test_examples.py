"""Runs every example in the package's docstrings, in the application that they share: an agent that books flights."""

import ast
import re
from collections.abc import Generator, Iterator
from datetime import timedelta
from importlib import import_module
from inspect import iscoroutine
from itertools import count
from pathlib import Path
from textwrap import dedent
from typing import Any

import pytest
from langchain.agents import create_agent
from langchain_core.messages import AIMessage, BaseMessage
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command
from temporalio import workflow
from temporalio.client import Client
from temporalio.worker import Worker

from countermand import Call, Countermand, compensable
from countermand.testing import ScriptedModel, isolated

ROOT = Path(__file__).parents[2]
ENTRY_POINTS = "Countermand wrap transaction serve chat arun_batch compensable irreversible read_only acheck"


def examples() -> Iterator[tuple[str, str]]:
    """The name of each class or function with an example, and that example."""
    for folder in ("agents", "saga", "tools", "cache", "countermand"):
        for path in sorted((ROOT / folder).rglob("*.py")):
            if "Example::" not in (source := path.read_text("utf-8")):
                continue
            for node in ast.walk(ast.parse(source)):
                if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
                    for block in re.findall(r"Example::\n((?:\n|    .*)+)", ast.get_docstring(node) or ""):
                        yield node.name, dedent(block)


EXAMPLES = list(examples())


class Airline:
    class SoldOut(Exception):
        pass

    def __init__(self) -> None:
        self._booked: dict[str, str] = {}
        self._numbers = count(1)

    def book(self, city: str) -> str:
        booking_id = f"booking-{next(self._numbers)}"
        self._booked[booking_id] = city
        return booking_id

    def cancel(self, booking_id: str) -> None:
        self._booked.pop(booking_id, None)

    def bookings(self) -> dict[str, str]:
        return dict(self._booked)


@pytest.fixture(scope="module")
def application() -> Generator[dict[str, Any]]:
    """The names that an example may use without defining them."""
    airline = Airline()

    def cancel_flight(call: Call[str]) -> None:
        airline.cancel(call.result)

    @compensable(undo=cancel_flight, price="free", refusals=())
    def book_flight(city: str) -> str:
        """Book a flight."""
        return airline.book(city)

    packages = map(import_module, ("countermand", *(f"countermand.{name}" for name in ("saga", "agents", "testing"))))
    names = {name: getattr(package, name) for package in packages for name in package.__all__}
    for known in (timedelta, create_agent, AIMessage, BaseMessage, InMemorySaver, Command, Client, Worker):
        names[known.__name__] = known
    with isolated(Countermand(book_flight, name="examples")) as sagas:
        model = ScriptedModel.calling("book_flight", {"city": "Oslo"})
        yield names | {
            "workflow": workflow,
            "airline": airline,
            "book_flight": book_flight,
            "model": model,
            "sagas": sagas,
            "agent": sagas.wrap(create_agent(model, [book_flight])),
            "address": sagas.settings.temporal_host,
        }


def test_each_entry_point_has_an_example() -> None:
    assert set(ENTRY_POINTS.split()) <= dict(EXAMPLES).keys()


@pytest.mark.parametrize(("name", "example"), EXAMPLES, ids=[name for name, _ in EXAMPLES])
async def test_the_example_runs(name: str, example: str, application: dict[str, Any]) -> None:
    code = compile(example, name, "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)

    ran = eval(code, {**application, "__name__": __name__})  # noqa: S307 - our own docstrings

    if iscoroutine(ran):
        await ran
