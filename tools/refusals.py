"""The option ``refusals``: the errors and the results by which a tool says that its call had no effect.

The option is one collection, as in ``refusals=[CardError, is_declined]``. Its members are used at different moments:
the exception classes when the tool has raised (``tools/errors.py``), and the functions when it has returned.
"""

import inspect
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any, Self, cast

from countermand.saga.model.errors import ToolDeclarationError

ResultCheck = Callable[[Any], object]
"""Takes a call's result, and returns True if that result means "no effect"."""

_ADVICE = "pass a list of exception classes, and of functions that take a result, as in [CardError, is_declined]"


@dataclass(frozen=True)
class Refusals:
    """The members of the option, sorted by their kind.

    Attributes:
        errors: The exception classes; None if the option is omitted. An empty tuple says that no error is a refusal,
            not even a ``ToolException`` without a cause.
        result_checks: The functions. If there are any, they replace the guess whether a result looks like an error.
    """

    errors: tuple[type[Exception], ...] | None = None
    result_checks: tuple[ResultCheck, ...] = ()

    @classmethod
    def of(cls, option: object) -> Self:
        """Sort the members of the option, which may be None. Raises ``ToolDeclarationError`` if one is invalid."""
        if option is None:
            return cls()
        if isinstance(option, str) or not isinstance(option, Collection):
            raise ToolDeclarationError(f"refusals is {option!r:.60}: {_ADVICE}")

        errors: list[type[Exception]] = []
        result_checks: list[ResultCheck] = []
        for member in cast("Collection[object]", option):
            if isinstance(member, type) and issubclass(member, Exception):
                errors.append(member)
            else:
                result_checks.append(_as_result_check(cast("object", member)))

        return cls(tuple(errors), tuple(result_checks))

    def include_result(self, result: object) -> bool:
        """Whether one of the functions says that a result means "no effect"."""
        return any(check(result) for check in self.result_checks)


def _as_result_check(member: object) -> ResultCheck:
    """Check a member of the option that is no exception class."""
    # Calling a class or an async function returns an object that is true, which would make every result a refusal.
    if inspect.isclass(member) or not callable(member):
        raise ToolDeclarationError(f"refusals has {member!r:.60}: {_ADVICE}")
    if inspect.iscoroutinefunction(member):
        raise ToolDeclarationError(f"refusals has {member!r:.60}, which is async: pass a plain function of the result")
    return member
