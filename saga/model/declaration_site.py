"""Where a tool was declared. That tells a module's tool, which every process has, from one made for a request."""

import inspect
from types import FrameType
from typing import Self


class DeclarationSite:
    """The top-level statement of a module that is running when this object is created, however many calls away.

    Attributes:
        frame: The execution of that module; None in a thread that runs no module's top level.
        is_registered: Whether any application has registered the tool.
    """

    def __init__(self) -> None:
        frame = inspect.currentframe()
        # Only the code of a function has this flag.
        while frame is not None and frame.f_code.co_flags & inspect.CO_OPTIMIZED:
            frame = frame.f_back
        self.frame: FrameType | None = frame
        self.is_registered = False
        self._instruction = frame.f_lasti if frame else None

    @property
    def variables(self) -> dict[str, object]:
        """The module's global variables, once the statement has finished; otherwise none.

        A statement such as ``uvicorn.run(api)`` serves requests while it runs, and may cache their tools in a variable.
        """
        if self.frame is None or self.frame.f_lasti == self._instruction:
            return {}
        return self.frame.f_globals

    def __deepcopy__(self, _memo: object) -> Self:
        # A frame can't be copied.
        return self
