"""The claims on a checkpoint and their releases, as its pending writes have them. See ``resume_claims.py``."""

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
CLAIM = "countermand_claim"
RELEASE = "countermand_release"


class ClaimRecord(FrozenModel):
    """A run has begun to act on some answers.

    Attributes:
        number: Counts the claims of a checkpoint, from 1.
        owner: Identifies the run.
        answers: The digest of each answer, by the id of its interrupt.
        saga: The saga of the run that has asked; empty if 0.6 has written the claim.
    """

    number: int
    owner: str
    created: datetime
    answers: dict[str, str]
    saga: str = ""


class ClaimReleaseRecord(FrozenModel):
    """The run of a claim has ended or paused.

    Attributes:
        number: That of the claim.
        reopened: The interrupts that take a new answer, because the run has raised them or has not used their answers.
        failed: Whether the run has ended with an error.
        decided_nothing: Whether its answer was neither yes nor no, so that a copy of it could approve nothing.
    """

    number: int
    reopened: tuple[str, ...]
    failed: bool
    decided_nothing: bool = Field(default=False, exclude_if=not_)


@dataclass(frozen=True)
class ResumeClaimLog:
    """The claims of one checkpoint, the oldest first, and their releases."""

    claims: Sequence[ClaimRecord] = ()
    releases: Sequence[ClaimReleaseRecord] = ()

    @classmethod
    def of(cls, writes: Sequence[PendingWrite]) -> Self:
        """Read the log from a checkpoint's pending writes."""
        claims = map(ClaimRecord.model_validate_json, written_to(CLAIM, writes))
        releases = [*map(ClaimReleaseRecord.model_validate_json, written_to(RELEASE, writes))]
        return cls(sorted(claims, key=lambda claim: claim.number), releases)

    def accepted(self) -> dict[str, str]:
        """The digest of the answer that each interrupt has."""
        answers: dict[str, str] = {}
        for claim in self.claims:
            answers.update(claim.answers)
            for release in self._releases_of(claim):
                for interrupt_id in release.reopened:
                    answers.pop(interrupt_id, None)
        return answers

    @property
    def decisions(self) -> list[ClaimRecord]:
        """The claims whose answers have decided something, or may have."""
        return [claim for claim in self.claims if not any(each.decided_nothing for each in self._releases_of(claim))]

    @property
    def open_claim(self) -> ClaimRecord | None:
        """The last claim, unless it is released."""
        if self.claims and not self._releases_of(self.claims[-1]):
            return self.claims[-1]
        return None

    @property
    def has_succeeded(self) -> bool:
        """Whether the run of the last claim has ended or paused without an error."""
        releases = self._releases_of(self.claims[-1]) if self.claims else []
        return bool(releases) and not any(release.failed for release in releases)

    @property
    def questions_asked_again(self) -> int:
        """How often a run has used its answers, and has paused at this checkpoint again."""
        return sum(bool(release.reopened) and not release.failed for release in self.releases)

    def _releases_of(self, claim: ClaimRecord) -> list[ClaimReleaseRecord]:
        return [release for release in self.releases if release.number == claim.number]
