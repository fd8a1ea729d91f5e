"""A pack's simulated providers, which a visitor can break to see a rollback: on the page, and in ``chat``."""

from collections.abc import Mapping
from typing import Protocol

from countermand.saga.model.types import Frozen


class FaultSwitch(Frozen):
    """A fault of a simulated provider that a user can switch on.

    Attributes:
        name: Its name in commands and in ``Simulator.switch``.
        label: What fails.
        consequence: What the user will see as a result.
        on: Whether it is switched on.

    Example::

        FaultSwitch(name="card", label="The card is declined", consequence="The seat is released.", on=False)
    """

    name: str
    label: str
    consequence: str
    on: bool


class SimulatorState(Frozen):
    """The current state of simulated providers.

    Attributes:
        faults: The available faults.
        held: What the providers hold, in words by kind; an empty text means nothing.

    Example::

        SimulatorState(faults=(), held={"Money": "25.00 USD", "Seats": ""})
    """

    faults: tuple[FaultSwitch, ...]
    held: dict[str, str]


class Simulator(Protocol):
    """The controls of simulated providers. Its methods raise ``CountermandError`` if they can't be reached.

    Example::

        for fault in (await simulator.read()).faults:
            await simulator.switch(fault.name, on=False)
    """

    @property
    def replies(self) -> Mapping[str, str]:
        """What a visitor may answer with one click, by the last tool that a turn has called."""
        ...

    async def read(self) -> SimulatorState:
        """The state now."""
        ...

    async def switch(self, fault: str, *, on: bool) -> None:
        """Switch a fault on or off."""
        ...

    async def aclose(self) -> None:
        """End the faults that this object has switched on, and no others. A command calls it at its end."""
        ...
