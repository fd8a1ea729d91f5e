"""``interrupt()`` inside a declared tool.

LangGraph runs such a tool again from its start, which is safe only if it has had no effect yet. Unless the tool
declares that, its code has to show it. LangGraph also gives out answers by counting a task's questions, so a call that
is retried, or replaced by its recorded result, must leave that count as one execution would.
"""

import ast
import linecache
import traceback
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from itertools import count
from types import FrameType

from langchain_core.runnables.config import ensure_config, var_child_runnable_config
from langgraph.types import interrupt

from countermand.application.langgraph_internals import PregelTask
from countermand.saga.model.scope import bound

_PLUMBING = ("countermand.application.", "countermand.tools.", "langchain_core.tools.", "langgraph.types")
_LOOPS = (ast.For, ast.AsyncFor, ast.While, ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)
_HARMLESS_FUNCTIONS = {
    *("interrupt", "HumanInterrupt", "HumanInterruptConfig", "HITLRequest", "ActionRequest", "ReviewConfig"),
    *("abs", "all", "any", "bool", "dict", "enumerate", "float", "format", "int", "isinstance", "len", "list"),
    *("max", "min", "print", "range", "repr", "round", "set", "sorted", "str", "sum", "tuple", "zip", "Decimal"),
}
_HARMLESS_METHODS = {
    *("get", "items", "keys", "values", "dumps", "loads", "model_dump", "isoformat", "strftime"),
    *("format", "lower", "upper", "title", "strip", "startswith", "debug", "info", "warning"),
}


class Answers:
    """The ``places``, among the questions of a task, of those that one call has asked."""

    def __init__(self) -> None:
        self.places: list[int] = []

    @contextmanager
    def for_attempt(self) -> Generator[None]:
        """Give an attempt the answers that the earlier attempts got."""
        config, asked = var_child_runnable_config.get() or {}, count()
        if task := PregelTask.of(config.get("configurable", {})):

            def next_place() -> int:
                if (number := next(asked)) == len(self.places):
                    self.places.append(task.next_question())
                return self.places[number]

            config = config | {"configurable": task.numbering_questions(next_place)}
        with bound(var_child_runnable_config, config):
            yield


def skip_answers(used: int) -> int:
    """Pass over the answers that a recorded call has used. Returns their number: a fork has dropped them."""
    task = PregelTask.of(ensure_config().get("configurable", {}))
    kept = min(used, task.answer_count) if task else 0
    for _ in range(kept):
        interrupt(None)
    return kept


def possible_effect_before(interruption: BaseException) -> str | None:
    """The code that may have had an effect before a tool was interrupted; None if there is none."""
    for frame, line in traceback.walk_tb(interruption.__traceback__):
        if frame.f_code is interrupt.__code__:
            break
        if not frame.f_globals.get("__name__", "").startswith(_PLUMBING) and (code := _effect_in(frame, line)):
            return code
    return None


def _effect_in(frame: FrameType, line: int) -> str | None:
    code = frame.f_code
    try:
        module = ast.parse("".join(linecache.getlines(code.co_filename, frame.f_globals)))
    except SyntaxError:
        return code.co_name
    functions = [
        node
        for node in ast.walk(module)
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name == code.co_name and _spans(node, line)
    ]
    if not functions:
        return code.co_name
    reached = [node for statement in functions[-1].body for node in _reached(statement, line)]
    effects = [node for node in reached if _may_be_effect(node)]
    calls = [node for node in reached if isinstance(node, ast.Call) and _spans(node, line)]
    if not any(_asks_at(call, line) for call in calls):
        # It asks through a helper, whose frame is judged next.
        helper = next((call for call in calls if call in effects), None)
        effects = [node for node in effects if node is not helper]
    return ast.unparse(getattr(effects[0], "func", effects[0])) if effects else None


def _reached(node: ast.AST, line: int) -> Iterator[ast.AST]:
    """The parts of a statement that may have run when a function has got to a line."""
    if isinstance(node, ast.stmt) and node.lineno > line:
        return
    if isinstance(node, ast.Raise | ast.Return) and not _spans(node, line):
        return
    if isinstance(node, (*_LOOPS, ast.Try)) and not _leads_straight_to(node, line):
        yield from ast.walk(node)
        return
    if isinstance(node, ast.IfExp) and _asks_at(node.test, line):
        node = node.test
    if not (isinstance(node, ast.Call) and any(_asks_at(given, line) for given in (*node.args, *node.keywords))):
        yield node
    for child in ast.iter_child_nodes(node):
        yield from _reached(child, line)


def _asks_at(node: ast.AST, line: int) -> bool:
    calls = (call for call in ast.walk(node) if isinstance(call, ast.Call) and _spans(call, line))
    return any(ast.unparse(call.func) == "interrupt" for call in calls)


def _leads_straight_to(node: ast.AST, line: int) -> bool:
    """A loop may have run its later lines too, and a ``try`` may have continued after a ``return`` that failed."""
    return isinstance(node, ast.Try) and any(_spans(statement, line) for statement in node.body)


def _spans(node: ast.stmt | ast.expr, line: int) -> bool:
    return node.lineno <= line <= (node.end_lineno or node.lineno)


def _may_be_effect(node: ast.AST) -> bool:
    match node:
        case ast.Call(func=ast.Name(id=name)):
            return name not in _HARMLESS_FUNCTIONS
        case ast.Call(func=ast.Attribute(value=owner, attr=name)):
            return name not in _HARMLESS_METHODS and not isinstance(owner, ast.Constant)
        case ast.Attribute() | ast.Subscript():
            return not isinstance(node.ctx, ast.Load)
        case _:
            return isinstance(node, ast.Call | ast.Global | ast.Nonlocal)
