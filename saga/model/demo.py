"""The one seam between the commands and the demo, which is a package of its own.

The demo registers a ``Demo`` when its tools are imported. Commands answer with its graph if no application is named.
``chat`` and the page show its example sentences and its faults, and ``batch`` reads its order files.
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Protocol

from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import FrozenModel

# Simulated providers, which a visitor can break to see a rollback: on the page, and in ``chat``.


class FaultSwitch(FrozenModel):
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
class Demo:
    """What the demo adds to the commands. An application needs none of it.

    Attributes:
        tools: Its tools. The rest applies only where these are loaded.
        graph: Its graph, as ``module:attribute``, because most commands don't need that slow import.
        examples: What a user may say; shown at the beginning of a chat.
        simulator: Takes the names of a graph's tools and a URL. Returns the controls of the simulated providers at
            that URL, or None if these tools use others.
    """

    tools: Toolset
    graph: str = ""
    examples: tuple[str, ...] = ()
    simulator: Callable[[Collection[str], str], Simulator | None] = lambda _tools, _url: None

    @property
    def graph_name(self) -> str:
        """The name under which its graph is served."""
        return self.graph.replace(":", ".")

    def register(self) -> None:
        """Make it known to the commands of this process."""
        _registered.append(self)


_registered: list[Demo] = []


def demo_of(tools: Toolset) -> Demo:
    """The latest demo whose tools are among these; or else an empty one, which adds nothing."""
    for demo in reversed(_registered):
        if demo.tools.keys() <= tools.keys():
            return demo
    return Demo(tools=Toolset())
