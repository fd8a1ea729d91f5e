"""Packs: toolsets with the graph, the models and the batch record that belong to them.

Commands such as ``chat`` and ``swarm`` know no application. A pack gives them one::

    TOOLS = Pack(book, cancel, graph="app:agent")    # in app.py
    COUNTERMAND_TOOLS=app:TOOLS countermand chat

An installed package can name its pack in an entry point instead. ``load_tools`` combines all of these into one pack.
"""

import pkgutil
import re
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping
from importlib.metadata import entry_points
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from temporalio.client import Client

from countermand.saga.model.errors import CountermandError, ToolDeclarationError
from countermand.saga.model.tool import Declared
from countermand.saga.model.toolset import Lifespan, Toolset, tools_of
from countermand.saga.model.types import Frozen
from countermand.tools.builtin.toolset import BUILTIN

if TYPE_CHECKING:  # loading it takes a second
    from langchain_core.language_models import BaseChatModel
    from langgraph.pregel import Pregel


class ChatModel(Protocol):
    """A LangChain chat model, optionally with fallbacks. This protocol avoids the slow import of its base class."""

    def get_name(self) -> str:
        """The name of its class."""
        ...


Models = Mapping[str, ChatModel | Callable[[str], "BaseChatModel"]]
"""Models by name, or factories by kind, which take the rest of a name and raise ``ModelUnavailable``."""

ENTRY_POINTS = "countermand.tools"
"""The entry-point group in which an installed package names its toolset."""

_VARIABLE = "COUNTERMAND_TOOLS"
_FALLBACK = "fallback"
"""The name of an entry point that is loaded only if there is no other toolset. The demo's package uses it."""


# A pack's simulated providers, which a visitor can break to see a rollback: on the page, and in ``chat``.


class FaultSwitch(Frozen):
    """A fault of a simulated provider that a user can switch on.

    Attributes:
        name: Its name in commands and in ``Simulator.switch``.
        label: What fails.
        consequence: What the user will see as a result.
        on: Whether it is switched on.
    """

    name: str
    label: str
    consequence: str
    on: bool


class SimulatorState(Frozen):
    """The current state of simulated providers.

    Attributes:
        faults: The available faults.
        held: A description of what the providers currently hold, by kind; empty if they hold nothing of that kind.
    """

    faults: tuple[FaultSwitch, ...]
    held: dict[str, str]


class Simulator(Protocol):
    """The controls of simulated providers. Its methods raise ``CountermandError`` if they can't be reached."""

    @property
    def replies(self) -> Mapping[str, str]:
        """Suggested one-click replies for the user, by the name of the last tool that a turn has called."""
        ...

    async def read(self) -> SimulatorState:
        """Return the current faults and what the providers hold."""
        ...

    async def switch(self, fault: str, *, on: bool) -> None:
        """Switch a fault on or off."""
        ...

    async def aclose(self) -> None:
        """End the faults that this object has switched on, and no others. A command calls it at its end."""
        ...


class BatchRecord(Frozen, ABC):
    """The fields in which a line of a batch can give its request, instead of free text.

    Example::

        class Loan(BatchRecord):
            title: str

            def as_text(self) -> str:
                return f"Lend me {self.title}"
    """

    @abstractmethod
    def as_text(self) -> str:
        """The request in words, as a user would say it."""


class Pack(Toolset):
    """A toolset with what the commands ``chat``, ``web`` and ``swarm`` need to use it.

    Args:
        members: Tools, toolsets and other packs. What this pack does not name itself comes from those packs.
        lifespan: See ``Toolset``.
        graph: The wrapped graph that answers unless a command names another, as ``module:attribute``. Every worker
            that loads the pack serves it, and imports it for its first turn.
        batch_record: The fields of a batch's line; without one, lines are free text.
        models: Configured chat models by name (``--model``), or factories by the part of a name before the colon.
        examples: What a user may say to the graph; shown at the beginning of a chat.
        simulator: Takes the names of a graph's tools and a URL. Returns the controls of the simulated providers at
            that URL, or None if these tools use others.

    Raises:
        ToolDeclarationError: Two different tools or kinds of models have the same name.
    """

    def __init__(
        self,
        *members: Declared | Toolset,
        lifespan: Lifespan | None = None,
        graph: str | None = None,
        batch_record: type[BatchRecord] | None = None,
        models: Models | None = None,
        examples: tuple[str, ...] = (),
        simulator: Callable[[Collection[str], str], Simulator | None] | None = None,
    ) -> None:
        super().__init__(*members, lifespan=lifespan)
        if graph is not None and not _is_import_name(graph):
            raise ToolDeclarationError(f"graph is {graph!r:.60}: name it as module:attribute, such as 'app:agent'")
        self.graph: str | None = graph
        self.models: Models = models or {}
        self.batch_record: type[BatchRecord] | None = batch_record
        self.examples: tuple[str, ...] = examples
        self._simulator: Callable[[Collection[str], str], Simulator | None] | None = simulator
        for pack in members:
            if isinstance(pack, Pack):
                self._include(pack)

    @staticmethod
    def models_of(tools: Toolset) -> Models:
        """The models of a toolset, if it is a pack."""
        return tools.models if isinstance(tools, Pack) else {}

    @property
    def graph_name(self) -> str | None:
        """The name under which the pack's graph is served; None if it has no graph."""
        if self.graph is None:
            return None
        # The name has to be a valid id: no colon, and at most 64 characters.
        return self.graph.replace(":", ".")[-64:]

    def load_graph(self) -> "Pregel[Any, Any, Any, Any]":
        """Import its graph. Raises ``CountermandError`` if it has none, or if that fails."""
        if self.graph is None:
            raise CountermandError("no loaded pack has a graph: name one")
        graph: Any = import_named(self.graph, "a pack")
        # Only a compiled graph has this method. Its class is not imported here, because that import is slow.
        if not hasattr(graph, "get_subgraphs"):
            raise ToolDeclarationError(f"a pack names {self.graph!r} as its graph, which is not a compiled graph")
        return graph

    def simulator_for(self, tools: Collection[str], url: str) -> Simulator | None:
        """The controls of the providers that these tools use, if they are simulated."""
        return self._simulator(tools, url) if self._simulator else None

    def _include(self, other: "Pack") -> None:
        """Add another pack's models, and take from that pack whatever this one does not have yet."""
        for name, model in other.models.items():
            if name in self.models and self.models[name] != model:
                raise ToolDeclarationError(
                    f"two different models are named {name!r}: rename one, or load only one pack"
                )
        self.models = {**self.models, **other.models}
        if self.graph is None:
            self.graph = other.graph
            # Examples are about a graph, so they come only with it.
            self.examples = self.examples or other.examples
        self.batch_record = self.batch_record or other.batch_record
        self._simulator = self._simulator or other._simulator  # noqa: SLF001 - of the same class


def _is_import_name(value: object) -> bool:
    """Whether a value is a text of the form ``module:attribute``, and not, say, the graph itself."""
    return type(value) is str and re.fullmatch(r"[\w.]+:[\w.]+", value, re.ASCII) is not None


def pack_of(client: Client) -> Pack:
    """The tools that a client was connected with, and their graph and models."""
    return Pack(tools_of(client))


# Loads the toolsets and packs that the settings and installed packages name.


def load_tools(names: str = "") -> Pack:
    """Combine the named toolsets, those of installed packages and the built-in tools, as the commands do.

    Args:
        names: ``module:attribute`` of each ``Toolset`` or ``Pack``, comma-separated, as in ``COUNTERMAND_TOOLS``.

    Raises:
        ToolDeclarationError: A name can't be imported or is not a toolset, or two toolsets conflict.
    """
    # For each toolset's name, where it was given. Error messages cite that.
    sources = {name.strip(): _VARIABLE for name in names.split(",") if name.strip()}
    installed = entry_points(group=ENTRY_POINTS)
    for entry in installed:
        if entry.name != _FALLBACK:
            sources.setdefault(entry.value, f"entry point {entry.name!r}")

    fallbacks = [entry for entry in installed if entry.name == _FALLBACK]
    if fallbacks and not sources:
        sources[fallbacks[0].value] = f"entry point {_FALLBACK!r}"

    toolsets = [_load(name, source) for name, source in sources.items()]
    return Pack(BUILTIN, *toolsets)


def import_named(name: str, source: str, *, local: bool = True) -> object:
    """Import and return ``module:attribute``. With ``local``, the module may be in the current folder.

    Raises:
        ToolDeclarationError: The import failed. The message cites ``source``, the setting or option that gave the name.
    """
    if local and str(Path.cwd()) not in sys.path:
        # As with ``python -m``, a module can be in the current folder.
        sys.path.append(str(Path.cwd()))
    try:
        return pkgutil.resolve_name(name)
    except CountermandError:
        # The module has, say, declared a tool wrongly, and that error already explains itself.
        raise
    except Exception as error:
        # Third-party code can raise anything; report it together with the setting that named the module.
        reason = f"{error}" if isinstance(error, ImportError) else f"{type(error).__name__}: {error}"
        raise ToolDeclarationError(f"{source} names {name!r}, which can't be imported: {reason}") from error


def _load(name: str, source: str) -> Toolset:
    """Import a toolset. Only a name from the user's own setting may refer to a module in the current folder."""
    named = import_named(name, source, local=source == _VARIABLE)
    # The name may also be that of a ``Countermand`` object, which has its toolset in ``tools``.
    toolset = getattr(named, "tools", named)
    if not isinstance(toolset, Toolset):
        raise ToolDeclarationError(
            f"{source} names {name!r}, which is not a Toolset: define TOOLS = Toolset(...) in the module, "
            f"and name it as {name.partition(':')[0]}:TOOLS"
        )
    return toolset
