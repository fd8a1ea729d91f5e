"""Where a tool's functions are defined. This distinguishes module-level tools from those created per request."""

import inspect
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from importlib.machinery import ModuleSpec
from pathlib import Path
from typing import Self

_SCRIPT_MODULES = ("__main__", "__mp_main__")
"""The names under which Python runs a script, and under which ``multiprocessing`` runs it again in a child."""


@dataclass
class DeclarationSite:
    """The functions from which a tool was declared.

    Attributes:
        functions: The tool's code, followed by its callbacks, such as its undo.
        is_registered: Whether any application has registered the tool.
    """

    functions: tuple[Callable[..., object], ...] = ()
    is_registered: bool = False

    @property
    def qualified_name(self) -> str:
        """The module and the name of the tool's code, which tell two tools of the same name apart in any process."""
        code = self.functions[0] if self.functions else None
        module = getattr(code, "__module__", "")
        if module in _SCRIPT_MODULES:
            # One process may run ``python app.py``, and another may import ``app``.
            script = next(self.namespaces(), dict[str, object]())
            module = _import_name(script) or module
        return f"{module}:{getattr(code, '__qualname__', '')}"

    def namespaces(self) -> Iterator[Mapping[str, object]]:
        """Yield the global variables of the module of each function."""
        for function in self.functions:
            # Streamlit and notebooks run code in namespaces that ``sys.modules`` does not have.
            own: Mapping[str, object] = getattr(inspect.unwrap(function), "__globals__", {})
            name = getattr(function, "__module__", "")
            if own.get("__name__") == name:
                yield own
            elif name in sys.modules:
                yield vars(sys.modules[name])

    def has_code_of(self, other: DeclarationSite) -> bool:
        """Whether one ``def`` statement has made both tools, as in a factory or a loop."""
        own, theirs = (getattr(site.functions[0], "__code__", None) for site in (self, other))
        return own is theirs

    def __deepcopy__(self, _memo: object) -> Self:
        # A copy of a bound method would copy its object, such as a client.
        return self


def _import_name(script: Mapping[str, object]) -> str:
    """The name by which a running script could be imported; empty if it has no file, as in a notebook."""
    spec = script.get("__spec__")
    if isinstance(spec, ModuleSpec):
        # It was started with ``python -m``.
        return spec.name
    return Path(str(script.get("__file__") or "")).stem
