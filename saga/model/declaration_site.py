"""Where a tool's functions are defined. This distinguishes module-level tools from those created per request."""

import inspect
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Self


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
        return f"{getattr(code, '__module__', '')}:{getattr(code, '__qualname__', '')}"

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

    def has_code_of(self, other: "DeclarationSite") -> bool:
        """Whether one ``def`` statement has made both tools, as in a factory or a loop."""
        own, theirs = (getattr(site.functions[0], "__code__", None) for site in (self, other))
        return own is theirs

    def __deepcopy__(self, _memo: object) -> Self:
        # A copy of a bound method would copy its object, such as a client.
        return self
