"""What a toolset can add to the commands ``chat``, ``web`` and ``batch``: models, a simulator and a batch's fields."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Protocol

from countermand.saga.model.types import FrozenModel

if TYPE_CHECKING:  # loading it takes a second
    from langchain_core.language_models import BaseChatModel


class ChatModel(Protocol):
    """A LangChain chat model, optionally with fallbacks. This protocol avoids the slow import of its base class."""

    def get_name(self) -> str:
        """The name of its class."""
        ...


Models = Mapping[str, ChatModel | Callable[[str], "BaseChatModel"]]
"""Models by name, or factories by kind, which take the rest of a name and raise ``ModelUnavailable``."""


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


class BatchRecord(FrozenModel, ABC):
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
