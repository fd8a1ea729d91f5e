"""Values that belong to a block of code, not to the process, so that two applications in a process share nothing."""

from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TypeVar

T = TypeVar("T")


@contextmanager
def bound(variable: ContextVar[T], value: T) -> Generator[None]:
    """Set a variable for the body and the tasks that it starts, such as the activities of a worker."""
    before = variable.set(value)
    try:
        yield
    finally:
        variable.reset(before)
