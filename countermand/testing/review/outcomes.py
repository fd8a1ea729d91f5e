"""Reads from a tool's source what it may return and raise, and guesses which of that are failures.

For ``return f"No table at {at}."``, the sample is ``"No table at …."``. A declaration can be tried on such a sample,
and a suggested one can quote the tool's own words.
"""

import ast
import json
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from types import FunctionType
from typing import cast

from langchain_core.messages import ToolMessage
from langchain_core.tools import ToolException
from langgraph.types import Command

from countermand.saga.model.errors import ToolError
from countermand.testing.review.user_code import Definition, UserCode, definition_of, function_of, is_users, resolve

UNKNOWN = "…"
"""Stands in a sample for a value that only a run would show."""

_FAILURE = re.compile(
    r"\b(error|fail\w*|sorry|no|not|cannot|unable|invalid|unavailable|already|sold out|full|fully|must|unknown|"
    r"insufficient|denied|declined|rejected|missing|false)\b|n't\b",
    re.IGNORECASE,
)
_SUCCESS = re.compile(
    r"success|\b(ok|true|done|booked|created|added|updated|confirmed|cancell?ed|placed|saved|sent|removed|deleted)\b",
    re.IGNORECASE,
)
_FAULT = re.compile("timeout|connect|network|unavailable|server", re.IGNORECASE)
_USUAL_REFUSALS = (ValueError, LookupError, KeyError, PermissionError, ToolException)


@dataclass(frozen=True)
class Returned:
    """What one ``return`` statement gives.

    Attributes:
        sample: The value as far as it is literal; ``UNKNOWN`` if nothing of it is.
        words: Its literal texts, without the keys of a dict.
        caught: The classes of the ``except`` clause that it is in; None for one that can't be resolved.
    """

    sample: object
    words: tuple[str, ...] = ()
    caught: tuple[object, ...] = ()

    @property
    def fields(self) -> dict[str, object]:
        """The sample if it is a dict; otherwise an empty one."""
        return cast("dict[str, object]", self.sample) if type(self.sample) is dict else {}

    @property
    def is_catch_all(self) -> bool:
        """Whether it answers any exception."""
        return Exception in self.caught or BaseException in self.caught

    @property
    def may_follow_write(self) -> bool:
        """Whether it answers an exception that says nothing about the effect."""
        return not all(map(_may_be_refusal, self.caught))


@dataclass(frozen=True)
class Outcomes:
    """The ways in which a tool seems to end. ``errors`` are the exceptions that may mean "no effect"."""

    successes: Sequence[Returned]
    failures: Sequence[Returned]
    errors: Sequence[type[Exception]]

    @property
    def has_unseen_result(self) -> bool:
        """Whether the source shows nothing of a result, which may therefore be a failure."""
        return any(each.sample == UNKNOWN for each in self.successes)


def outcomes_of(code: UserCode) -> Outcomes:
    """Read the outcomes of a tool, whose own function is the first of ``code``."""
    returned = list(_returned_by(code.functions[0], ())) if code.functions else []
    candidates = [each for each in returned if not _says_failure(each)]
    # Guard clauses come first, so a text that claims no success counts as one only if it is the last.
    successes = [
        each for each in candidates if each is candidates[-1] or not each.words or _SUCCESS.search(str(each.sample))
    ]
    failures = [each for each in returned if each not in successes]

    caught = tuple(kind for each in returned for kind in each.caught if isinstance(kind, type))
    errors: list[type[Exception]] = []
    for function, node in code.nodes():
        if isinstance(node, ast.Raise):
            kind = resolve(node.exc.func if isinstance(node.exc, ast.Call) else node.exc, function)
            if _may_be_refusal(kind) and not issubclass(cast("type", kind), (*caught, *errors)):
                errors.append(cast("type[Exception]", kind))
    return Outcomes(successes, failures, errors)


def _says_failure(returned: Returned) -> bool:
    if returned.caught or returned.sample is False:
        return True
    if returned.fields.get("error") or any(returned.fields.get(name) is False for name in ("ok", "success")):
        return True
    # Later sentences may say anything, as in "Booked. No payment is due."
    first_sentence = re.split(r"[.!\n]", " ".join(returned.words).strip(), maxsplit=1)[0]
    return bool(_FAILURE.search(first_sentence))


def _may_be_refusal(kind: object) -> bool:
    """Whether an exception class is worth asking about. A timeout or a library's base class may follow the write."""
    if not (isinstance(kind, type) and issubclass(kind, Exception)) or issubclass(kind, ToolError):
        return False
    if kind in _USUAL_REFUSALS:
        return True
    return is_users(kind) and not issubclass(kind, OSError) and not _FAULT.search(kind.__name__)


def _returned_by(function: FunctionType, callers: tuple[FunctionType, ...]) -> Iterator[Returned]:
    """Yield what a function returns, including what it passes on from the user's other functions."""
    definition = definition_of(function)
    if definition is None or function in callers:
        yield Returned(UNKNOWN)
        return
    for statement, handler in _returns_in(definition, None):
        for each in _values_of(statement.value, definition, (*callers, function), frozenset()):
            yield replace(each, caught=_caught_by(handler, function)) if handler else each


def _values_of(
    expression: ast.expr | None, definition: Definition, stack: tuple[FunctionType, ...], followed: frozenset[str]
) -> Iterator[Returned]:
    """Yield the values of an expression in the last function of the ``stack``. No variable is ``followed`` twice."""
    function = stack[-1]
    match expression:
        case ast.Await(value=inner):
            yield from _values_of(inner, definition, stack, followed)
        case ast.IfExp(body=first, orelse=second):
            yield from _values_of(first, definition, stack, followed)
            yield from _values_of(second, definition, stack, followed)
        case ast.Name(id=name) if name not in followed and (assigned := _assigned(name, definition)):
            for value in assigned:
                yield from _values_of(value, definition, stack, followed | {name})
        case ast.Call(func=callee, args=[inner, *_]) if resolve(callee, function) is json.dumps:
            for each in _values_of(inner, definition, stack, followed):
                text = json.dumps(each.sample, ensure_ascii=False, default=str)
                yield each if each.sample == UNKNOWN else replace(each, sample=text)
        case ast.Call(func=callee) if helper := function_of(resolve(callee, function))[0]:
            yield from _returned_by(helper, stack)
        case _:
            yield _message_in(expression, function) or _literal(expression, function)


def _message_in(expression: ast.expr | None, function: FunctionType) -> Returned | None:
    """The ``ToolMessage`` that an expression builds, alone or in a ``Command``; None if there is none."""
    if not isinstance(expression, ast.Call):
        return None
    built = resolve(expression.func, function)
    if built is not ToolMessage and built is not Command:
        return None
    for node in ast.walk(expression):
        if isinstance(node, ast.Call) and resolve(node.func, function) is ToolMessage:
            contents = [*node.args, *(each.value for each in node.keywords if each.arg == "content")]
            content = _literal(next(iter(contents), None), function)
            message = ToolMessage(str(content.sample), tool_call_id=UNKNOWN)
            return Returned(message if node is expression else Command(update={"messages": [message]}), content.words)
    return None


def _assigned(name: str, definition: Definition) -> list[ast.expr]:
    assignments = [node for node in ast.walk(definition) if isinstance(node, ast.Assign)]
    return [each.value for each in assignments if ast.unparse(each.targets[0]) == name]


def _returns_in(
    node: ast.AST, handler: ast.ExceptHandler | None
) -> Iterator[tuple[ast.Return, ast.ExceptHandler | None]]:
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.Return):
            yield child, handler
        elif not isinstance(child, Definition):
            yield from _returns_in(child, child if isinstance(child, ast.ExceptHandler) else handler)


def _caught_by(handler: ast.ExceptHandler, function: FunctionType) -> tuple[object, ...]:
    if handler.type is None:
        return (BaseException,)
    names = handler.type.elts if isinstance(handler.type, ast.Tuple) else [handler.type]
    return tuple(resolve(name, function) for name in names)


def _literal(expression: ast.expr | None, function: FunctionType) -> Returned:
    match expression:
        case ast.Constant(value=str() | int() | None as value):
            return Returned(value, (value,) if isinstance(value, str) else ())
        case ast.JoinedStr(values=parts):
            return _joined([_literal(part, function) for part in parts])
        case ast.BinOp(left=left, op=ast.Add(), right=right):
            return _joined([_literal(left, function), _literal(right, function)])
        case ast.Dict(keys=keys, values=values):
            pairs = zip(keys, values, strict=True)
            fields = {
                str(key.value): _literal(value, function) for key, value in pairs if isinstance(key, ast.Constant)
            }
            words = tuple(word for each in fields.values() for word in each.words)
            return Returned({name: each.sample for name, each in fields.items()}, words)
        case ast.Name(id=name) if name.isupper() and type(text := resolve(expression, function)) is str:
            return Returned(text, (text,))
        case _:
            return Returned(UNKNOWN)


def _joined(parts: Sequence[Returned]) -> Returned:
    return Returned("".join(str(part.sample) for part in parts), tuple(word for part in parts for word in part.words))
