"""Packs: toolsets with the teams, the models and the batch record that belong to them."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, TypeVar

from temporalio.client import Client

from countermand.agents.team.definition import ChatModel, Team
from countermand.agents.team.simulator import Simulator
from countermand.saga.model.errors import CountermandError, ToolDeclarationError
from countermand.saga.model.serving import tools_of
from countermand.saga.model.tool import Declared
from countermand.saga.model.toolset import Lifespan, Toolset
from countermand.saga.model.types import Frozen

if TYPE_CHECKING:  # loading it takes a second
    from langchain_core.language_models import BaseChatModel

T = TypeVar("T")

Models = Mapping[str, ChatModel | Callable[[str], "BaseChatModel"]]
"""Models by name, or factories by kind, which take the rest of a name and raise ``ModelUnavailable``."""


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
        """The request in words, as a user would say it to the team."""


class Pack(Toolset):
    """A toolset with what the commands ``chat``, ``web`` and ``swarm`` need to use it.

    Args:
        members: Tools, toolsets and other packs. The teams and models of those packs follow this pack's own.
        lifespan: See ``Toolset``.
        teams: Teams by name (``--team``); the first is the default.
        batch_record: The fields of a batch's line; without one, lines are free text.
        models: Configured chat models by name (``--model``), or factories by the part of a name before the colon.
        examples: What a user may say to the default team; shown at the beginning of a chat.
        simulator: Returns the controls of a team's simulated providers at a URL; None if it uses others.

    Raises:
        ToolDeclarationError: Two different tools, teams or kinds of models have the same name.

    Example::

        PACK = Pack(find_book, lend_book, teams={"library": Team(agents=(LIBRARIAN,))})
    """

    def __init__(
        self,
        *members: Declared | Toolset,
        lifespan: Lifespan | None = None,
        teams: Mapping[str, Team] | None = None,
        batch_record: type[BatchRecord] | None = None,
        models: Models | None = None,
        examples: tuple[str, ...] = (),
        simulator: Callable[[Team, str], Simulator | None] | None = None,
    ) -> None:
        super().__init__(*members, lifespan=lifespan)
        self.teams: Mapping[str, Team] = teams or {}
        self.models: Models = models or {}
        for team in self.teams.values():
            self.add_models(team)
        self.batch_record: type[BatchRecord] | None = batch_record
        self.examples: tuple[str, ...] = examples
        self._simulator: Callable[[Team, str], Simulator | None] | None = simulator
        for pack in members:
            if isinstance(pack, Pack):
                if not self.teams:
                    self.examples = self.examples or pack.examples
                self.teams = _merged("teams", self.teams, pack.teams)
                self.models = _merged("kinds of models", self.models, pack.models)
                self.batch_record = self.batch_record or pack.batch_record
                self._simulator = self._simulator or pack._simulator  # noqa: SLF001 - of this class

    def add_models(self, team: Team) -> None:
        """Serve the models that a team's agents have as objects. Raises ``ToolDeclarationError`` for a name in use."""
        self.models = _merged("models", self.models, team.configured_models)

    def simulator_for(self, team: Team, url: str) -> Simulator | None:
        """The controls of a team's providers, if they are simulated."""
        return self._simulator(team, url) if self._simulator else None

    def default_team(self) -> Team:
        """The first team. Raises ``CountermandError`` if there is none."""
        if not self.teams:
            raise CountermandError("no loaded pack declares a team: give a YAML file with --team")
        return next(iter(self.teams.values()))


def pack_of(client: Client) -> Pack:
    """The tools that a client was connected with, and their teams and models."""
    return Pack(tools_of(client))


def _merged(what: str, first: Mapping[str, T], second: Mapping[str, T]) -> Mapping[str, T]:
    for name, value in second.items():
        if first.get(name, value) != value:
            raise ToolDeclarationError(f"two different {what} are named {name!r}: rename one, or load only one pack")
    return {**first, **second}
