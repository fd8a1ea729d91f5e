"""Finds what a function refers to, also through the user's other functions. None of that code is run.

Say an undo calls ``agency.cancel``, which reads the context variable ``REGION``. Then ``UserCode.of(undo)`` has both
functions, and that variable among its values. Libraries are not followed.
"""

import ast
import builtins
import csv
import dis
import inspect
import sys
import sysconfig
import textwrap
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Self, cast

Definition = ast.FunctionDef | ast.AsyncFunctionDef

_LIBRARY_FOLDERS = tuple(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib"))


@dataclass
class UserCode:
    """The user's functions that some callables may reach, and the values that these name."""

    functions: list[FunctionType] = field(default_factory=list[FunctionType])
    values: list[tuple[str, object]] = field(default_factory=list[tuple[str, object]])

    @classmethod
    def of(cls, *callables: object) -> Self:
        """Follow functions, methods, callable objects, or the runnables of nodes."""
        code = cls()
        for each in callables:
            code._follow(each)
        return code

    def named[T](self, kind: type[T]) -> list[tuple[str, T]]:
        """The values of a class, each once, with its name in the code."""
        # ``isinstance`` would read ``__class__``, which runs the code of a lazy proxy.
        found = {id(value): (name, cast("T", value)) for name, value in self.values if issubclass(type(value), kind)}
        return list(found.values())

    def uses(self, value: object) -> bool:
        """Whether the code names this very object."""
        return any(known is value for _, known in self.values)

    def mentions(self, name: str) -> bool:
        """Whether the code has a global variable or an attribute of this name."""
        return any(name in code.co_names for code in self._codes)

    def texts(self) -> set[str]:
        """The string constants in the code."""
        return {constant for code in self._codes for constant in code.co_consts if isinstance(constant, str)}

    def configurable_keys(self) -> list[str]:
        """The keys that the code reads as in ``config["configurable"]["user"]``, or with ``get``."""
        keys: set[str] = set()
        for _, node in self.nodes():
            match node:
                case (
                    ast.Subscript(value=owner, slice=ast.Constant(value=str(key)))
                    | ast.Call(func=ast.Attribute(value=owner, attr="get"), args=[ast.Constant(value=str(key)), *_])
                ) if "configurable" in ast.unparse(owner):
                    keys.add(key)
                case _:
                    pass
        return sorted(keys)

    def undefined_names(self) -> list[str]:
        """The global names that would raise ``NameError``."""
        loaded: set[str] = set()
        assigned: set[str] = set()
        for function in self.functions:
            for code in _nested(function.__code__):
                for step in dis.get_instructions(code):
                    if step.opname == "STORE_GLOBAL":
                        assigned.add(step.argval)
                    elif step.opname == "LOAD_GLOBAL" and step.argval not in variables_of(function):
                        loaded.add(step.argval)
        return sorted(loaded - assigned)

    def targets_of(self, *methods: str) -> Iterator[object]:
        """The objects that outlive a call, and on which the code calls one of these methods."""
        for function, node in self.nodes():
            match node:
                case ast.Attribute(value=target, attr=method) if method in methods:
                    yield resolve(target, function)
                case ast.Subscript(value=target, ctx=ast.Store()) if "__setitem__" in methods:
                    yield resolve(target, function)
                case _:
                    pass

    def nodes(self) -> Iterator[tuple[FunctionType, ast.AST]]:
        """Each node in the syntax trees of the functions that have a ``def``."""
        for function in self.functions:
            if definition := definition_of(function):
                yield from ((function, node) for node in ast.walk(definition))

    @property
    def _codes(self) -> list[CodeType]:
        return [code for function in self.functions for code in _nested(function.__code__)]

    def _follow(self, value: object) -> None:
        function, owner = function_of(value)
        if function is None or function in self.functions:
            return
        self.functions.append(function)

        names = names_in(function)
        variables = variables_of(function)
        pending = [(name, variables[name]) for name in dict.fromkeys(names) if name in variables]
        pending.append(("self", owner))
        seen: set[int] = set()
        while pending:
            name, found = pending.pop(0)
            if id(found) in seen:
                continue
            seen.add(id(found))
            self.values.append((name, found))
            self._follow(found)
            # The bytecode has ``agency.cancel`` as two names, so each name is tried as an attribute too.
            if is_users(found):
                pending += [(attribute, _attribute(found, attribute)) for attribute in dict.fromkeys(names)]


def function_of(value: object) -> tuple[FunctionType | None, object]:
    """The user's function that calling a value runs, and the object whose method it is."""
    kind = type(value)
    if kind is MethodType:
        method = cast("MethodType", value)
        return function_of(method.__func__)[0], method.__self__
    if kind is partial:
        # LangGraph makes a sync node async as ``partial(run_in_executor, None, node)``; its ``func`` is found first.
        return function_of(cast("partial[object]", value).func)
    if issubclass(kind, type | ModuleType):
        return None, None

    # Decorators have the first of these, and LangGraph's nodes the others.
    for wrapper_field in ("__wrapped__", "func", "afunc"):
        inner = inspect.getattr_static(value, wrapper_field, None)
        is_tool = inspect.getattr_static(kind, "tool_call_schema", None) is not None
        if callable(inner) and not is_tool:
            return function_of(inner)
    if kind is FunctionType:
        return (cast("FunctionType", value) if is_users(value) else None), None
    call = _attribute(value, "__call__")
    return function_of(call) if type(call) is MethodType and is_users(value) else (None, None)


def is_users(value: object) -> bool:
    """Whether a module, a class, a function or an object's class is defined outside of Python and its packages."""
    kind = type(value)
    if kind is FunctionType:
        namespace: Mapping[str, Any] = cast("FunctionType", value).__globals__
    elif kind is ModuleType:
        namespace = vars(value)
    else:
        module = cast("type", value).__module__ if issubclass(kind, type) else kind.__module__
        namespace = getattr(sys.modules.get(module), "__dict__", {})
    file = str(namespace.get("__file__") or "")
    is_ours = str(namespace.get("__name__")).partition(".")[0] == "countermand"
    return bool(file) and not is_ours and not _is_installed(file)


@cache
def _is_installed(file: str) -> bool:
    """Whether a file belongs to Python, or to a package in any folder, as after ``pip install --target``."""
    path = Path(file)
    return file.startswith(_LIBRARY_FOLDERS) or any(path in _files_installed_in(folder) for folder in path.parents)


@cache
def _files_installed_in(folder: Path) -> set[Path]:
    # ``importlib.metadata`` would also list the user's sources, from the ``egg-info`` of an editable install.
    records = [record.read_text(encoding="utf-8") for record in folder.glob("*.dist-info/RECORD")]
    return {folder / row[0] for row in csv.reader("\n".join(records).splitlines()) if row}


def names_in(function: FunctionType) -> list[str]:
    """The global and enclosed variables, and the attributes, that a function's code names."""
    return [name for code in _nested(function.__code__) for name in (*code.co_names, *code.co_freevars)]


def variables_of(function: FunctionType) -> dict[str, object]:
    """The built-in, global and enclosed variables of a function."""
    variables = vars(builtins) | function.__globals__
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # The variable has no value yet.
            variables[name] = cell.cell_contents
    return variables


def resolve(expression: ast.AST | None, function: FunctionType) -> object:
    """The value of a dotted name in a function; None for a local variable or any other expression."""
    match expression:
        case ast.Name(id=name) if name not in function.__code__.co_varnames:
            return variables_of(function).get(name)
        case ast.Attribute(value=owner, attr=name):
            return _attribute(resolve(owner, function), name)
        case _:
            return None


def definition_of(function: FunctionType) -> Definition | None:
    """The ``def`` statement of a function without its decorators; None for a lambda, or if there is no source."""
    try:
        statement = ast.parse(textwrap.dedent(inspect.getsource(function))).body[0]
    except OSError, SyntaxError:
        return None
    if not isinstance(statement, Definition) or function.__name__ == "<lambda>":
        return None
    statement.decorator_list = []
    return statement


def _attribute(owner: object, name: str) -> object:
    """Read an attribute without running a property; None if there is none."""
    found = inspect.getattr_static(owner, name, None)
    if type(found) in {staticmethod, classmethod}:
        found = found.__func__
    is_method = type(found) is FunctionType and type(owner) is not ModuleType
    return MethodType(cast("FunctionType", found), owner) if is_method and owner is not None else found


def _nested(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _nested(constant)
