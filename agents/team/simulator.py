"""A pack's simulated providers, which a visitor can break to see a rollback: on the page, and in ``chat``."""

from collections.abc import Mapping
from typing import Protocol

from countermand.saga.model.types import Frozen


class FaultSwitch(Frozen):
    """A fault: its ``name`` in commands, what fails, what follows from that, and whether it is on."""

    name: str
    label: str
    consequence: str
    on: bool


class SimulatorState(Frozen):
    """The faults on offer, and what the providers hold now, in words by kind; an empty text is nothing."""

    faults: tuple[FaultSwitch, ...]
    held: dict[str, str]


class Simulator(Protocol):
    """The controls of simulated providers. Its methods raise ``CountermandError`` if they can't be reached."""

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
