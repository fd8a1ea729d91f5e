"""Lists what users' code and scripts may name, one item a line, so that a release's list can be compared with today's.

A parameter that can be passed by position has its position in its line: moving it breaks callers too.
"""

import inspect
from collections.abc import Callable, Iterator
from enum import Enum
from importlib import import_module

from cyclopts import App

from countermand import SagaState, Settings
from countermand.agents.chat.turn_outcome import TurnOutcome
from countermand.cli.main import app
from countermand.cli.terminal.console import ERROR, OPEN, USAGE, exit_code_of
from countermand.settings import PREFIX
from tests.support.public_names import PUBLIC
from tests.support.public_types import GIVEN, OPAQUE, unexported_types


def interface() -> set[str]:
    settings = (f"setting {PREFIX}{name.upper()}" for name in Settings.model_fields)
    return {*_python_names(), *_commands(app, "countermand"), *_exit_codes(), *settings}


def _python_names() -> Iterator[str]:
    for package, names in PUBLIC.items():
        for name in names.split():
            value = getattr(import_module(package), name)
            yield f"name {package}.{name}"
            if inspect.isfunction(value):
                yield from _parameters(f"{package}.{name}", value)
            elif isinstance(value, type) and name not in OPAQUE:
                yield from _members(f"{package}.{name}", value)
    for name, kind in unexported_types(PUBLIC).items():
        if name not in OPAQUE:
            yield from _members(name, kind)


def _members(path: str, kind: type[object]) -> Iterator[str]:
    """The values of an enum, or the fields, properties and methods that a class has from our code."""
    if issubclass(kind, Enum):
        yield from (f"name {path}.{member.name} = {member.value}" for member in kind)
        return

    ours = [base for base in kind.__mro__ if base.__module__.startswith("countermand")]
    fields = {name for base in ours for name in inspect.get_annotations(base)}
    yield from (f"name {path}.{name}" for name in fields if not name.startswith("_"))

    for name in {name for base in ours for name in vars(base)}:
        member = getattr(kind, name, None)
        if name == "__init__" and f"{kind.__name__}.__init__" not in GIVEN and inspect.isfunction(member):
            yield from _parameters(path, member)
        elif name.startswith("_"):
            continue
        elif isinstance(member, property):
            yield f"name {path}.{name}"
        elif inspect.isfunction(member) or inspect.ismethod(member):
            yield f"name {path}.{name}"
            yield from _parameters(f"{path}.{name}", member)


def _parameters(path: str, function: Callable[..., object]) -> Iterator[str]:
    parameters = [given for given in inspect.signature(function).parameters.values() if given.name != "self"]
    for position, parameter in enumerate(parameters, start=1):
        if parameter.kind in {parameter.POSITIONAL_ONLY, parameter.POSITIONAL_OR_KEYWORD}:
            yield f"parameter {path}({parameter.name}) at position {position}"
        if parameter.kind in {parameter.KEYWORD_ONLY, parameter.POSITIONAL_OR_KEYWORD}:
            yield f"parameter {path}({parameter.name}=)"


def _commands(group: App, path: str) -> Iterator[str]:
    """The commands below a group with their options, without those that other packages add."""
    if group.default_command is not None and group.default_command.__module__.startswith("countermand"):
        yield f"command {path}"
        for argument in group.assemble_argument_collection(default_parameter=app.default_parameter):
            yield from (f"command {path} {name}" for name in argument.names if name.startswith("-"))
    for name in group:
        if not name.startswith("-"):
            yield from _commands(group[name], f"{path} {name}")


def _exit_codes() -> Iterator[str]:
    yield f"exit code {ERROR} for an error"
    yield f"exit code {USAGE} for a usage error"
    yield f"exit code {OPEN} for a transaction that waits for the next message"
    for ending in (*SagaState, *TurnOutcome):
        if ending != "open":
            yield f"exit code {exit_code_of(ending)} for {ending}"
