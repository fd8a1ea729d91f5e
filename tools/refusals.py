"""The options ``refusals`` and ``success``: how a tool says that its call had no effect, or had its effect.

``refusals`` is one collection, as in ``refusals=[CardError, is_declined]``. Its members are used at different moments:
the exception classes when the tool has raised (``tools/raised_errors.py``), and the functions when it has
returned.
"""

import inspect
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any, Self, cast

from countermand.saga.model.errors import ToolDeclarationError

ResultCheck = Callable[[Any], object]
"""Takes a call's result, and returns True if it is a refusal; or, as ``success``, if it is a success."""

_ADVICE = "pass a list of exception classes, and of functions that take a result, as in [CardError, is_declined]"


@dataclass(frozen=True)
class RefusalMatchers:
    """The members of the option, sorted by their kind.

    Attributes:
        errors: The exception classes; None if the option is omitted. An empty tuple says that no error is a refusal,
            not even a ``ToolException`` without a cause.
        result_checks: The functions.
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
                result_checks.append(_as_result_check(cast("object", member), "refusals has", _ADVICE))

        return cls(tuple(errors), tuple(result_checks))

    def include_result(self, result: object, *, has_success_check: bool) -> bool:
        """Whether one of the functions says that a result means "no effect".

        Without ``success``, a result that no function matches counts as a success. An error of a function must then
        leave the outcome unknown, so it is raised.
        """
        if has_success_check:
            return any(matches(check, result) for check in self.result_checks)
        return any(check(result) for check in self.result_checks)


def matches(check: ResultCheck, result: object) -> bool:
    """Apply a function that may not fit a result's type: many tools return a dict, or the text of an error."""
    try:
        return bool(check(result))
    except (AttributeError, LookupError, TypeError):
        return False


def success_check_of(option: object) -> ResultCheck | None:
    """Check the option ``success``, which may be None. Raises ``ToolDeclarationError``."""
    if option is None:
        return None
    return _as_result_check(option, "success is", "pass a function that takes a result, as in lambda result: result.ok")


def _as_result_check(given: object, subject: str, advice: str) -> ResultCheck:
    # Calling a class or an async function returns an object that is true, which would match every result.
    if inspect.isclass(given) or not callable(given):
        raise ToolDeclarationError(f"{subject} {given!r:.60}: {advice}")
    if inspect.iscoroutinefunction(given):
        raise ToolDeclarationError(f"{subject} {given!r:.60}, which is async: pass a plain function of the result")
    return given
