"""The interface between the commands and the demo, which is a package of its own.

Its entry point names a ``DemoApplication``. If no application is named, commands answer with its graph, and
``chat`` and the page show its example sentences and its faults.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from importlib.metadata import entry_points
from typing import TYPE_CHECKING, Protocol

from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import FrozenModel

if TYPE_CHECKING:  # loading it takes a second
    from langchain_core.language_models import BaseChatModel

NO_APP = "-"
"""Tells a child process to load no application. An empty variable would not override the one in ``.env``."""


# Simulated providers, which a visitor can break to see a recovery or a rollback: on the page, and in ``chat``.


class FaultSwitch(FrozenModel):
    """A fault of a simulated provider that a user can switch on.

    Attributes:
        name: Its name in commands and in ``Simulator.switch``.
        label: What fails.
        consequence: What the user will see as a result.
        on: Whether it is switched on.
        hits: How many calls it has hit since then.
    """

    name: str
    label: str
    consequence: str
    on: bool
    hits: int


class SimulatorState(FrozenModel):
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
    def examples(self) -> tuple[str, ...]:
        """At least one request that these providers can fulfill; shown at the beginning of a chat."""
        ...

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


@dataclass(frozen=True, kw_only=True)
class DemoApplication:
    """What the demo adds to the commands. An application needs none of it.

    Attributes:
        tools: Its tools.
        graph: Its graph, as ``module:attribute``, because most commands don't need that slow import.
        simulator: Returns the controls of the simulated providers at a URL.
        stub: Creates the model ``stub:PERSONA``. Raises ``ModelUnavailable`` for an unknown persona.
    """

    tools: Toolset
    graph: str
    simulator: Callable[[str], Simulator]
    stub: "Callable[[str], BaseChatModel]"

    @property
    def graph_name(self) -> str:
        """The name under which its graph is served."""
        return self.graph.replace(":", ".")


def load_demo(app: str = "") -> DemoApplication | None:
    """Import the demo; None if it is not installed, or if ``app`` names an application in its place."""
    if app not in {"", NO_APP}:
        return None
    for entry in entry_points(group="countermand.demo"):
        return entry.load()
    return None
