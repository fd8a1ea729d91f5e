"""Packs: a set of tools, with the teams, the models and the batch record that belong to them.

A pack is a module that declares tools with ``@tool`` and one ``Pack`` with ``declare_pack``. It is loaded by its entry
point (group ``countermand.tools``) or by the setting ``tools``.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from countermand.agents.team.definition import Team
from countermand.saga.model.errors import CountermandError, ToolDeclarationError
from countermand.saga.model.types import Frozen

if TYPE_CHECKING:  # loading it takes a second
    from langchain_core.language_models import BaseChatModel

ModelFactory = Callable[[str], "BaseChatModel"]
"""Creates a model from the part of its name after the colon; raises ``ModelUnavailable`` if that is unknown."""


class BatchRecord(Frozen, ABC):
    """The fields in which a line of a batch can give its order, instead of free text."""

    @abstractmethod
    def as_text(self) -> str:
        """The order in words, as a customer would say it to the team."""


@dataclass(frozen=True, kw_only=True)
class Pack:
    """What a pack provides in addition to its tools.

    Attributes:
        name: The pack's name, in errors.
        teams: Teams by name (``--team``). The first team of the first pack with one is the default.
        batch_record: The fields of a batch's line; None if lines are only free text.
        models: More kinds of models, by the part of their names before the colon.
        examples: What a customer may say; shown at the beginning of a chat.
    """

    name: str
    teams: Mapping[str, Team] = field(default_factory=dict[str, Team])
    batch_record: type[BatchRecord] | None = None
    models: Mapping[str, ModelFactory] = field(default_factory=dict[str, ModelFactory])
    examples: tuple[str, ...] = ()


_declared: dict[str, Pack] = {}


def declare_pack(pack: Pack) -> None:
    """Register a pack in this process; if the name is already registered, the first pack is kept.

    Raises:
        ToolDeclarationError: Another pack has a team or a kind of model with the same name.
    """
    for other in _declared.values():
        if other.name == pack.name:
            return
        if duplicates := {*other.teams} & {*pack.teams} | {*other.models} & {*pack.models}:
            raise ToolDeclarationError(
                f"packs {pack.name!r} and {other.name!r} both declare {min(duplicates)!r}: rename one, or load only one"
            )
    _declared[pack.name] = pack


def teams() -> dict[str, Team]:
    """The teams of all packs by name, in the order of declaration."""
    return {name: team for pack in _declared.values() for name, team in pack.teams.items()}


def default_team() -> Team:
    """The first team of the first pack with one.

    Raises:
        CountermandError: No loaded pack has a team.
    """
    team = next(iter(teams().values()), None)
    if team is None:
        raise CountermandError("no loaded pack declares a team: give a YAML file with --team")
    return team


def examples() -> tuple[str, ...]:
    """What a customer may say to the default team."""
    return next((pack.examples for pack in _declared.values() if pack.teams), ())


def model_factories() -> dict[str, ModelFactory]:
    """The kinds of models of all packs, by the part of a model's name before the colon."""
    return {kind: factory for pack in _declared.values() for kind, factory in pack.models.items()}


def batch_record() -> type[BatchRecord] | None:
    """The batch record of the first pack with one."""
    return next((pack.batch_record for pack in _declared.values() if pack.batch_record), None)
