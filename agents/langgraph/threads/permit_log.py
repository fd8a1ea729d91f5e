"""The permits for a checkpoint and their releases, as its pending writes have them. See ``resume_permits.py``."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from operator import not_
from typing import Self

from langgraph.checkpoint.base import PendingWrite
from pydantic import Field

from countermand.agents.langgraph.internals import written_to
from countermand.saga.model.types import FrozenModel

# The channels of the writes. LangGraph ignores them, since they belong to none of its tasks.
PERMIT = "countermand_claim"
RELEASE = "countermand_release"


class Permit(FrozenModel):
    """A run has begun to act on some answers.

    Attributes:
        number: Counts the permits of a checkpoint, from 1.
        owner: Identifies the run.
        answers: The digest of each answer, by the id of its interrupt.
        saga: The saga of the run that has asked; empty if 0.6 has written the permit.
    """

    number: int
    owner: str
    created: datetime
    answers: dict[str, str]
    saga: str = ""


class PermitRelease(FrozenModel):
    """The run of a permit has ended or paused.

    Attributes:
        number: That of the permit.
        reopened: The interrupts that take a new answer, because the run has raised them or has not used their answers.
        failed: Whether the run has ended with an error.
        decided_nothing: Whether its answer was neither yes nor no, so that a copy of it could approve nothing.
    """

    number: int
    reopened: tuple[str, ...]
    failed: bool
    decided_nothing: bool = Field(default=False, exclude_if=not_)


@dataclass(frozen=True)
class PermitLog:
    """The permits of one checkpoint, the oldest first, and their releases."""

    permits: Sequence[Permit] = ()
    releases: Sequence[PermitRelease] = ()

    @classmethod
    def of(cls, writes: Sequence[PendingWrite]) -> Self:
        """Read the log from a checkpoint's pending writes."""
        permits = map(Permit.model_validate_json, written_to(PERMIT, writes))
        releases = [*map(PermitRelease.model_validate_json, written_to(RELEASE, writes))]
        return cls(sorted(permits, key=lambda permit: permit.number), releases)

    def accepted(self) -> dict[str, str]:
        """The digest of the answer that each interrupt has."""
        answers: dict[str, str] = {}
        for permit in self.permits:
            answers.update(permit.answers)
            for release in self._releases_of(permit):
                for interrupt_id in release.reopened:
                    answers.pop(interrupt_id, None)
        return answers

    @property
    def decisions(self) -> list[Permit]:
        """The permits whose answers have decided something, or may have."""
        return [
            permit for permit in self.permits if not any(each.decided_nothing for each in self._releases_of(permit))
        ]

    @property
    def open_permit(self) -> Permit | None:
        """The last permit, unless it is released."""
        if self.permits and not self._releases_of(self.permits[-1]):
            return self.permits[-1]
        return None

    @property
    def has_succeeded(self) -> bool:
        """Whether the run of the last permit has ended or paused without an error."""
        releases = self._releases_of(self.permits[-1]) if self.permits else []
        return bool(releases) and not any(release.failed for release in releases)

    @property
    def questions_asked_again(self) -> int:
        """How often a run has used its answers, and has paused at this checkpoint again."""
        return sum(bool(release.reopened) and not release.failed for release in self.releases)

    def _releases_of(self, permit: Permit) -> list[PermitRelease]:
        return [release for release in self.releases if release.number == permit.number]
