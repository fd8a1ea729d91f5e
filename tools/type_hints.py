"""Reads the annotations of users' code, which may be deferred, or hidden in ``type`` statements."""

import inspect
from annotationlib import Format
from collections.abc import Callable, Container, Iterator
from contextlib import suppress
from typing import Any, TypeAliasType, get_args, get_origin, get_type_hints


def signature_of(function: Callable[..., object]) -> inspect.Signature:
    """A function's signature, even if its annotations have names that only type checkers import."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)


def hints_of(function: Callable[..., object]) -> dict[str, object]:
    """A function's annotations; empty if they can't be evaluated, such as names that only type checkers import."""
    with suppress(NameError, TypeError):
        return get_type_hints(function)
    return {}


def value_of(alias: TypeAliasType) -> object:
    """What a ``type`` statement stands for; ``Any`` if it has a name that only type checkers import."""
    with suppress(NameError):
        return alias.__value__
    return Any


def hints_in(annotation: object, *, not_within: Container[object] = ()) -> Iterator[object]:
    """Yield an annotation and its parts at any depth, but not the arguments of the generics ``not_within``."""
    hints = [annotation]
    # An alias may refer to itself, as one for JSON does.
    expanded: set[TypeAliasType] = set()
    while hints:
        hint = hints.pop()
        yield hint
        origin = get_origin(hint) or hint
        if isinstance(origin, TypeAliasType) and origin not in expanded:
            expanded.add(origin)
            hints.append(value_of(origin))
        if origin not in not_within:
            hints += get_args(hint)
