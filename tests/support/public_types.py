"""Finds the classes that users meet in public signatures, and never import: a report's steps, for example.

No package exports them. Their fields are public all the same, so the API reference and the tests need their list.
"""

import inspect
from collections.abc import Iterable, Iterator
from importlib import import_module
from typing import cast, get_args, get_origin

from countermand.agents.batch.report import BatchLineResult
from countermand.application.conversation import Conversation
from countermand.application.core import CoreApplication
from countermand.saga.revocation.client import RevocationReport
from countermand.saga.revocation.job import RevocationJobStatus

OPAQUE = {
    "AuditLog",
    "RedisConnection",
    "ContextCache",
    "ToolDecorator",
    "SessionFeed",
    "KeepOpenMiddleware",
    "SagaTool",
    "SessionPolicyState",
    "Settings",
    "ToolSpec",
    "TurnMiddleware",
}
"""Users only pass these on: their members are not public."""

GIVEN = {"Conversation.__init__", "Rows.__init__", "WorkflowSaga.__init__", "TransactionBlock.__init__"}
"""Users receive these objects, and never create them."""

_NOT_IN_ANNOTATIONS = (Conversation, BatchLineResult, RevocationReport, RevocationJobStatus)
"""``Countermand`` names the first three only in strings. The last is the base of ``RevocationReport``."""


def exported(packages: Iterable[str]) -> dict[str, object]:
    return {name: getattr(package, name) for package in map(import_module, packages) for name in package.__all__}


def unexported_types(packages: Iterable[str]) -> dict[str, type]:
    """The classes that the packages' signatures lead to, at any depth, without those that they export."""
    exports = exported(packages)
    found: dict[str, type] = {kind.__name__: kind for kind in _NOT_IN_ANNOTATIONS}
    unvisited = [*exports.items(), *found.items()]
    while unvisited:
        for _place, hint in annotations_of(*unvisited.pop()):
            for kind in _our_classes(hint):
                if kind.__name__ not in exports and kind.__name__ not in found:
                    found[kind.__name__] = kind
                    unvisited.append((kind.__name__, kind))
    return found


def annotations_of(name: str, value: object) -> Iterator[tuple[str, object]]:
    """Each annotation of a function, or of a class's public fields, properties and methods, with its place."""
    if name in OPAQUE or not (inspect.isclass(value) or inspect.isfunction(value)):
        return
    parts: dict[str, object] = {name: value}
    if isinstance(value, type):
        inherited = vars(CoreApplication) if issubclass(value, CoreApplication) else {}
        for member, part in {**inherited, **vars(value)}.items():
            if member == "__init__" or not member.startswith("_"):
                parts[f"{name}.{member}"] = getattr(part, "fget", part)
    for place in parts.keys() - GIVEN:
        for hint in getattr(parts[place], "__annotations__", {}).values():
            yield place, hint


def _our_classes(hint: object) -> Iterator[type]:
    origin = get_origin(hint) or hint
    # pydantic attributes RootModel[...] to the module that first uses it.
    if isinstance(origin, type) and origin.__module__.startswith("countermand") and "[" not in origin.__name__:
        yield origin
    for argument in cast("list[object]", hint) if isinstance(hint, list) else get_args(hint):
        yield from _our_classes(argument)
