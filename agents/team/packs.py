"""Packs: toolsets with the teams, the models and the batch record that belong to them."""

import pkgutil
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping
from importlib.metadata import entry_points
from pathlib import Path
from typing import TYPE_CHECKING, Protocol, TypeVar

import yaml
from pydantic import JsonValue
from temporalio.client import Client

from countermand._files import dotted, reading_file
from countermand.agents.team.definition import ChatModel, Team
from countermand.saga.model.errors import CountermandError, ToolDeclarationError
from countermand.saga.model.policy import Policy
from countermand.saga.model.tool import Declared
from countermand.saga.model.toolset import Lifespan, Toolset, tools_of
from countermand.saga.model.types import Frozen
from countermand.tools.builtin.toolset import BUILTIN

if TYPE_CHECKING:  # loading it takes a second
    from langchain_core.language_models import BaseChatModel

T = TypeVar("T")

Models = Mapping[str, ChatModel | Callable[[str], "BaseChatModel"]]
"""Models by name, or factories by kind, which take the rest of a name and raise ``ModelUnavailable``."""

ENTRY_POINTS = "countermand.tools"
"""The entry-point group in which an installed package names its toolset."""

_VARIABLE = "COUNTERMAND_TOOLS"
_FALLBACK = "fallback"
"""The name of an entry point that is loaded only if there is no other toolset."""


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
        """Register the model objects of a team's agents. Raises ``ToolDeclarationError`` for a name in use."""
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


# Loads the toolsets and packs that the settings and installed packages name.


def load_tools(names: str = "") -> Pack:
    """Combine the named toolsets, those of installed packages and the built-in tools, as the commands do.

    Args:
        names: ``module:attribute`` of each ``Toolset`` or ``Pack``, comma-separated, as in ``COUNTERMAND_TOOLS``.

    Raises:
        ToolDeclarationError: A name can't be imported or is not a toolset, or two toolsets conflict.
    """
    sources = {name.strip(): _VARIABLE for name in names.split(",") if name.strip()}
    for entry in sorted(entry_points(group=ENTRY_POINTS), key=lambda entry: entry.name == _FALLBACK):
        if entry.name != _FALLBACK or not sources:
            sources.setdefault(entry.value, f"entry point {entry.name!r}")
    return Pack(BUILTIN, *(_load(name, source) for name, source in sources.items()))


def import_named(name: str, source: str, *, local: bool = True) -> object:
    """Import and return ``module:attribute``. Raises ``ToolDeclarationError``, citing ``source`` as its origin."""
    if local and str(Path.cwd()) not in sys.path:
        # As with ``python -m``, a module can be in the current folder.
        sys.path.append(str(Path.cwd()))
    try:
        return pkgutil.resolve_name(name)
    except CountermandError:
        raise
    except Exception as error:
        # Third-party code can raise anything; report it together with the setting that named the module.
        reason = f"{error}" if isinstance(error, ImportError) else f"{type(error).__name__}: {error}"
        raise ToolDeclarationError(f"{source} names {name!r}, which can't be imported: {reason}") from error


def _load(name: str, source: str) -> Toolset:
    named = import_named(name, source, local=source == _VARIABLE)
    # A ``Countermand`` stands for its tools.
    toolset = getattr(named, "tools", named)
    if not isinstance(toolset, Toolset):
        raise ToolDeclarationError(
            f"{source} names {name!r}, which is not a Toolset: define TOOLS = Toolset(...) in the module, "
            f"and name it as {name.partition(':')[0]}:TOOLS"
        )
    return toolset


# Teams by name, or from a custom YAML file; read by the client, since workflows read no files.


class TeamInvalid(CountermandError):
    """The team is unknown, or its file is invalid; the message names the field and the reason."""


def load_team(chosen: str | None, tools: Pack) -> Team:
    """A team by its name, or from a file.

    Args:
        chosen: The name of a pack's team, or the path of a YAML file with the fields of ``Team``; None for the default.
        tools: The tools and teams that are loaded.

    Raises:
        TeamInvalid: The team is unknown or invalid, or uses a tool that is not loaded.
    """
    team = tools.default_team() if chosen is None else tools.teams.get(chosen) or _read(Path(chosen), tools.teams)
    for agent in team.agents:
        if unknown := set(agent.tools) - set(tools):
            raise TeamInvalid(
                f"team {chosen}: {agent.name} has the unknown tool {min(unknown)!r}: use one of "
                f"{', '.join(sorted(tools))}"
            )
    return team


def _with_policy(content: JsonValue) -> JsonValue:
    """Move the policy's fields from the top level of a team's file into its ``policy``."""
    if not isinstance(content, dict) or "policy" in content:
        return content
    policy = {name: value for name, value in content.items() if name in Policy.model_fields}
    return {name: value for name, value in content.items() if name not in policy} | {"policy": policy}


def _read(path: Path, known: Collection[str]) -> Team:
    if not path.is_file():
        raise TeamInvalid(f"unknown team {str(path)!r}: use {' or '.join([*known, 'a YAML file'])}")
    with reading_file(f"team {path}", TeamInvalid, lambda field: dotted(field).removeprefix("policy.")):
        return Team.model_validate(_with_policy(yaml.safe_load(path.read_text("utf-8"))))
