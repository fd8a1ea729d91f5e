"""The state of a batch and of its lines, and the rules by which they change.

Each attempt at a line is a separate saga. A line is queued, running or ended. It is held instead of queued if the
latest command has run only other lines, withdrawn if an operator has removed it, and invalid if its row has a problem.
"""

import math
from collections import Counter
from collections.abc import Sequence
from datetime import datetime, timedelta
from functools import reduce
from operator import not_
from typing import NamedTuple, Self

from pydantic import Field

from countermand.agents.batch.limits import LINES_PER_RUN, MAX_CONCURRENCY, MAX_WAITING
from countermand.agents.batch.lines import BatchLine, saga_id
from countermand.agents.batch.outcomes import LineOutcome, MoneyMoved
from countermand.agents.batch.templates import Wording, distinct
from countermand.agents.chat.line_waits import BatchLineWait
from countermand.agents.chat.served_graph import ServedGraph
from countermand.agents.chat.turn_outcome import TurnOutcome
from countermand.saga.model.errors import AuditError
from countermand.saga.model.reports import SagaState
from countermand.saga.model.types import ID_PATTERN, FrozenModel, Principal, SagaOptions
from countermand.saga.records.jobs import QUEUED, RUNNING
from countermand.saga.records.money import Amounts

FAILED = frozenset({TurnOutcome.COMPENSATED, TurnOutcome.NO_EFFECT})
"""The outcomes of the lines that ``--retry-failed`` runs again."""

CANCELLED = "cancelled"
"""Begins the reason for the pause of a batch whose running lines are cancelled, and is the ``ending`` of those."""

HELD = "held"
WITHDRAWN = "withdrawn"
INVALID = "invalid"

_WITHOUT_OUTCOME = {QUEUED, HELD, RUNNING, WITHDRAWN, INVALID}

_SHORTEST_STREAK = 5
"""The fewest lines in a row whose failures pause a batch by default."""


class EndedAttempt(NamedTuple):
    """An attempt at a line that has ended."""

    item: BatchItem
    attempt: int
    state: TurnOutcome

    @property
    def saga(self) -> str:
        """The id of its saga."""
        return saga_id(self.item.batch, self.item.id, self.attempt)


class BatchItem(FrozenModel):
    """A line in its batch.

    Attributes:
        batch: The batch's id.
        position: Its index in the batch, from 0. Lines start in this order, which a corrected file may change.
        line: Its latest content.
        request: The ``request_digest`` with which it has run, or will run.
        pseudonym: Replaces a default id, by which anybody could test a guess of the request after its erasure.
        attempt: The number of its last attempt; 0 before the first.
        generation: That of the batch when this attempt started.
        outcomes: Those of the attempts that have ended, by their numbers.
        is_requeued: Whether it is to get another attempt.
        is_held: Whether that attempt has to wait for a command that names the line.
        is_omitted: Whether it was removed from the batch. It stays listed while it has effects.
        cancel_reason: Why its running attempt has to roll back, if it has to.
        has_called_undeclared: Whether an attempt that was undone may have called a tool that no undo reaches.
        was_cancelled: Whether its last attempt is known to have been undone at somebody's request.
    """

    batch: str
    position: int
    line: BatchLine
    request: str
    pseudonym: str = Field(default="", exclude_if=not_)
    attempt: int = 0
    generation: int = 0
    outcomes: dict[int, LineOutcome] = Field(default_factory=dict)
    is_requeued: bool = False
    is_held: bool = Field(default=False, exclude_if=not_)
    is_omitted: bool = False
    cancel_reason: str = ""
    has_called_undeclared: bool = Field(default=False, exclude_if=not_)
    was_cancelled: bool = Field(default=False, exclude_if=not_)

    @property
    def id(self) -> str:
        """Its id within the ids of its sagas, which the audit log keeps for good."""
        return self.pseudonym or self.line.id

    @property
    def shown_id(self) -> str:
        """Its id in reports."""
        return self.line.label or self.id

    @property
    def identity(self) -> str:
        """The digest by which other batches recognize the line."""
        return self.line.known_as or self.request

    @property
    def is_erased(self) -> bool:
        """Whether it has lost its content, because its user was erased."""
        return not self.line.text and not self.line.problem

    @property
    def saga(self) -> str:
        """The id of its last attempt's saga."""
        return saga_id(self.batch, self.id, self.attempt)

    @property
    def saga_state(self) -> SagaState | None:
        """The state in which that saga has ended, if it has."""
        last = self.outcomes.get(self.attempt)
        return last.state.saga_state if last else None

    @property
    def is_running(self) -> bool:
        """Whether its last attempt has not ended."""
        return self.attempt > 0 and self.attempt not in self.outcomes

    @property
    def may_have_effect(self) -> bool:
        """Whether it is running, or its last attempt may have left effects. It must not be started then."""
        last = self.outcomes.get(self.attempt)
        return self.has_called_undeclared or (last.state.executed if last else self.is_running)

    @property
    def state(self) -> str:
        """``QUEUED``, ``HELD``, ``RUNNING``, ``WITHDRAWN``, ``INVALID``, or the outcome of its last attempt."""
        if self.is_running:
            return RUNNING
        if self.is_omitted and not self.may_have_effect:
            return WITHDRAWN
        if self.line.problem and not self.may_have_effect:
            return INVALID
        if self.is_requeued or not self.attempt:
            return HELD if self.is_held else QUEUED
        return self.outcomes[self.attempt].state.value

    @property
    def ending(self) -> str:
        """Its ``state``, or ``CANCELLED`` if it was rolled back without having failed."""
        state = self.state
        return CANCELLED if self.was_cancelled and state == TurnOutcome.COMPENSATED else state

    @property
    def has_ended(self) -> bool:
        """Whether its ``state`` is an outcome."""
        return self.state not in _WITHOUT_OUTCOME

    @property
    def ended_attempts(self) -> list[EndedAttempt]:
        """The attempts that have ended, the oldest first."""
        return [EndedAttempt(self, number, outcome.state) for number, outcome in sorted(self.outcomes.items())]

    @property
    def money(self) -> MoneyMoved:
        """What all its attempts have moved."""
        return reduce(MoneyMoved.plus, (outcome.money for outcome in self.outcomes.values()), MoneyMoved())

    def started(self, generation: int) -> Self:
        """The line with its next attempt running."""
        if self.state != QUEUED:
            raise AuditError(f"line {self.line.id!r} of batch {self.batch!r} was queued by an edit of its row")
        attempt = {"attempt": self.attempt + 1, "generation": generation}
        return self.model_copy(update={**attempt, "is_requeued": False, "was_cancelled": False})

    def unstarted(self) -> Self:
        """Reverse ``started``, for an attempt that has got no saga."""
        return self.model_copy(update={"attempt": self.attempt - 1, "is_requeued": True, "cancel_reason": ""})

    def ended(self, outcome: LineOutcome) -> Self:
        """The line with a new outcome of its last attempt. If that turns out to have effects, no other one follows."""
        outcomes = self.outcomes | {self.attempt: outcome}
        is_requeued = self.is_requeued and not outcome.state.executed
        waiting = {"is_requeued": is_requeued, "is_held": self.is_held and is_requeued}
        return self.model_copy(update={"outcomes": outcomes, "cancel_reason": "", **waiting})

    def requeued(self) -> Self:
        """The line queued for another attempt, unless that could repeat an effect."""
        return self.model_copy(update={"is_requeued": not self.may_have_effect})

    def held(self) -> Self:
        """The line kept from starting. One that is being cancelled may yet turn out not to have started."""
        return self.model_copy(update={"is_held": True}) if self.state == QUEUED or self.cancel_reason else self

    def released(self) -> Self:
        """Reverse ``held``."""
        return self.model_copy(update={"is_held": False}) if self.is_held else self

    def cancelled(self, reason: str) -> Self:
        """The line marked for a rollback if it is running."""
        return self.model_copy(update={"cancel_reason": reason}) if self.is_running else self

    def omitted(self) -> Self:
        """The line after its removal from the batch. A later file may have other columns, so it keeps no cells."""
        line = self.line.model_copy(update={"cells": ()})
        omitted = self.model_copy(update={"line": line, "is_omitted": True, "is_requeued": False, "is_held": False})
        return omitted.cancelled("its line was removed from the batch")

    def erased(self) -> Self:
        """The line without its content. It keeps its outcomes, so that its file does not run it again."""
        line = BatchLine(**self.line.model_dump(include={"number", "id", "model", "max_attempts", "known_as"}), text="")
        return self.omitted().model_copy(update={"line": line})


class ItemChange(NamedTuple):
    """A line before and after a change. ``old`` is None if it was added."""

    old: BatchItem | None
    new: BatchItem


class FailureThreshold(FrozenModel):
    """After how many failed lines a batch pauses itself: a number, or a percentage of all lines."""

    lines: int | None = Field(default=None, ge=1)
    percent: float | None = Field(default=None, gt=0, le=100)

    def reached(self, failed: int, lines: int) -> bool:
        """Whether ``failed`` of ``lines`` lines are enough to pause."""
        if self.percent is not None:
            return failed >= math.ceil(lines * self.percent / 100)
        return self.lines is not None and failed >= self.lines


class FailureStreak(FrozenModel):
    """How many lines in a row failed for one ``reason``, such as a used-up quota. Too many pause the batch."""

    reason: str = ""
    lines: int = 0

    def after(self, reason: str) -> FailureStreak:
        """The streak after one more line. An empty ``reason`` means that the line has not failed."""
        if not reason:
            return FailureStreak()
        if reason != self.reason:
            return FailureStreak(reason=reason, lines=1)
        return FailureStreak(reason=reason, lines=self.lines + 1)


def endings_to_retry(*, failed: bool = False, cancelled: bool = False, revoked: bool = False) -> set[str]:
    """The ``ending`` of the lines that run again. A cancel or a revocation was somebody's decision, and no failure."""
    endings = set[str](FAILED if failed else ())
    if cancelled:
        endings.add(CANCELLED)
    if revoked:
        endings.add(TurnOutcome.REVOKED)
    return endings


class BatchSettings(FrozenModel):
    """How a batch's lines are run.

    Attributes:
        graph: The graph that answers them.
        graph_option: How a command has named that graph, as in ``--graph app:agent``, for the commands it suggests.
        model: The model of the lines that name none.
        principal: The owner of the batch, and the principal of the lines that name no user.
        options: The options of their sagas.
        concurrency: How many lines run at a time, without those that wait.
        lines_per_run: After how many lines the workflow continues as new.
        stop_after: After how many failures the batch pauses. By default, when many in a row have one reason.
        limit: How many more lines are started before the batch pauses.
        refuse_duplicates: Whether no line is queued that another batch of the tenant has executed, or may yet.
            That is so for all batches that ``start_file`` has started.
        wordings: Those with which its files were read, by which a later batch recognizes their rows. The last one
            is the default for its next file.
        columns: The header of its sheet.
        title: The name of its first uploaded file, of which the batch's id keeps only the Latin letters.
    """

    graph: ServedGraph
    graph_option: str = ""
    model: str = ""
    principal: Principal = Principal()
    options: SagaOptions = SagaOptions()
    concurrency: int = Field(default=32, ge=1, le=MAX_CONCURRENCY)
    lines_per_run: int = Field(default=LINES_PER_RUN, ge=1)
    stop_after: FailureThreshold | None = None
    limit: int | None = Field(default=None, ge=1)
    refuse_duplicates: bool = False
    wordings: tuple[Wording, ...] = Field(default=(), exclude_if=not_)
    columns: tuple[str, ...] = Field(default=(), exclude_if=not_)
    title: str = Field(default="", exclude_if=not_)

    def following(self, earlier: BatchSettings) -> Self:
        """These settings for a batch that has had others, whose lines it may still have."""
        latest_first = distinct(reversed((*earlier.wordings, *self.wordings)))
        return self.model_copy(update={"wordings": latest_first[::-1], "title": earlier.title or self.title})

    def for_part_of(self, earlier: BatchSettings) -> Self:
        """These settings for a file that lacks rows of its batch.

        If those were in another locale, no one locale reads the batch's result. So the batch remembers none.
        """
        if not self.wordings or not earlier.wordings or earlier.wordings[-1].locale in {None, self.wordings[-1].locale}:
            return self
        return self.model_copy(update={"wordings": (self.wordings[-1].model_copy(update={"locale": None}),)})

    @property
    def heartbeat_timeout(self) -> timedelta:
        """After how long the worker of a line counts as lost: 15 seconds, and up to 150 at the highest concurrency.

        Nobody waits for one line. At a fixed rate, the heartbeats of 500 lines would take all of a small server's time.
        """
        return timedelta(seconds=max(15, 0.3 * self.concurrency))


class BatchStatus(FrozenModel):
    """The status of a batch.

    Attributes:
        id: The batch's id.
        title: The name of its file, if that was uploaded.
        lines: How many lines it has, without those that are withdrawn or invalid.
        invalid: How many are invalid.
        running: How many are running, with those that wait.
        waits: What running lines wait for, by their sagas.
        states: How many have each outcome.
        paused: Why no more lines are started; empty if they are, or if all have ended.
        taken: The money that all attempts have charged.
        returned: How much of it they have refunded.
    """

    id: str
    title: str = Field(default="", exclude_if=not_)
    lines: int
    invalid: int = 0
    running: int
    waits: dict[str, BatchLineWait]
    states: dict[TurnOutcome, int]
    paused: str
    taken: Amounts
    returned: Amounts

    @property
    def ended(self) -> int:
        """The number of lines that have ended."""
        return sum(self.states.values())

    @property
    def cancelled(self) -> bool:
        """Whether the batch was paused by a cancellation."""
        return self.paused.startswith(CANCELLED)


class BatchState(FrozenModel):
    """The settings and the totals of a batch. Its size does not depend on the number of lines.

    Attributes:
        id: The batch's id.
        settings: How its lines are run.
        task_queue: That of its workflow.
        created: When it was first started; None for a batch of release 0.6.
        commands: How many commands it has got. Each one invalidates the decisions that are not yet written.
        generation: How often it was started or resumed.
        former_owners: The last generation of each account from which another user has taken it over.
        paused: Why no more lines are started; empty if they are.
        held_because: The pause that returns when only held lines are left.
        is_interrupted: Whether a command or the model's quota has paused it, and not its lines' outcomes.
        is_restored: Whether it was unfinished at a restore, and so must never continue.
        counts: The number of lines in each ``BatchItem.state``.
        money: What all attempts have moved.
        started: How many lines have started in this generation.
        failed: How many have failed in it.
        streak: The latest failures in a row.
    """

    id: str = Field(pattern=ID_PATTERN)
    settings: BatchSettings
    task_queue: str
    created: datetime | None = Field(default=None, exclude_if=not_)
    commands: int = 0
    generation: int = 0
    former_owners: dict[str, int] = Field(default={}, exclude_if=not_)
    paused: str = ""
    held_because: str = Field(default="", exclude_if=not_)
    is_interrupted: bool = False
    is_restored: bool = False
    counts: Counter[str] = Field(default_factory=Counter[str])
    money: MoneyMoved = MoneyMoved()
    started: int = 0
    failed: int = 0
    streak: FailureStreak = FailureStreak()

    @property
    def lines(self) -> int:
        """How many lines have run, or are to run."""
        return self.counts.total() - self.counts[WITHDRAWN] - self.counts[INVALID]

    @property
    def is_from_0_6(self) -> bool:
        """Whether release 0.6 or an earlier one has started it."""
        return self.created is None

    @property
    def has_work(self) -> bool:
        """Whether any line is queued, held or running."""
        return self.counts[QUEUED] + self.counts[HELD] + self.counts[RUNNING] > 0

    @property
    def is_active(self) -> bool:
        """Whether it has work, and is not paused."""
        return self.has_work and not self.paused

    @property
    def is_cancelled(self) -> bool:
        """Whether it was paused by a cancellation."""
        return self.paused.startswith(CANCELLED)

    @property
    def is_idle(self) -> bool:
        """Whether no line is running, and none will be started."""
        return not self.is_active and not self.counts[RUNNING]

    def status(self, waits: dict[str, BatchLineWait]) -> BatchStatus:
        """The batch's status, given what its running lines wait for."""
        return BatchStatus(
            id=self.id,
            title=self.settings.title,
            lines=self.lines,
            invalid=self.counts[INVALID],
            running=self.counts[RUNNING],
            waits=waits,
            states={outcome: self.counts[outcome] for outcome in TurnOutcome if self.counts[outcome]},
            paused=self.paused if self.has_work else "",
            taken=self.money.taken,
            returned=self.money.returned,
        )

    def free_slots(self, waiting: int) -> int:
        """How many lines may start now, if ``waiting`` of the running ones wait."""
        if self.paused:
            return 0
        # Above ``MAX_WAITING``, a waiting line keeps its slot, which bounds the number of running sagas.
        free = self.settings.concurrency - self.counts[RUNNING] + min(waiting, MAX_WAITING)
        return min(free, self.settings.limit - self.started) if self.settings.limit else free

    def after(self, changes: Sequence[ItemChange]) -> Self:
        """The state after lines have changed, which may pause the batch."""
        state = self
        counts = self.counts.copy()
        for old, new in changes:
            counts[new.state] += 1
            if old is not None:
                counts[old.state] -= 1
                state = state._after_change(old, new)
            elif new.outcomes:
                state = state.model_copy(update={"money": state.money.plus(new.money)})
        # With no line left to start, a pause would prevent nothing.
        paused = state.paused if counts[QUEUED] else self.paused
        return state.model_copy(
            update={"counts": counts, "paused": paused or _pause_for_held(counts, self.held_because)}
        )

    def _after_change(self, old: BatchItem, new: BatchItem) -> Self:
        if (old.attempt, old.outcomes) == (new.attempt, new.outcomes):
            return self
        update: dict[str, object] = {
            "money": self.money.plus(new.money).since(old.money),
            "started": self.started + new.is_running,
        }
        if old.is_running and (outcome := new.outcomes.get(old.attempt)):
            # A line without any effect counts as failed too, since its request was not carried out.
            update["failed"] = self.failed + (outcome.state is not TurnOutcome.COMMITTED)
            update["streak"] = self.streak.after(outcome.reason)
        state = self.model_copy(update=update)
        return state.model_copy(update={"paused": self.paused or _reason_to_pause(state)})

    def is_line_of(self, item: BatchItem, user: str) -> bool:
        """Whether a line names a user, or is left from when the batch was theirs. A queued one is the new owner's."""
        if item.line.user:
            return item.line.user == user
        return item.state != QUEUED and item.generation <= self.former_owners.get(user, -1)

    def without_former_owner(self, user: str) -> Self:
        """The state once a user's lines are erased. If the batch was theirs, so may be its name and its templates."""
        if user not in self.former_owners:
            return self
        others = {owner: generation for owner, generation in self.former_owners.items() if owner != user}
        settings = self.settings.model_copy(update={"title": "", "wordings": ()})
        return self.model_copy(update={"former_owners": others, "settings": settings})

    def resumed(self, settings: BatchSettings, task_queue: str, held_because: str = "") -> BatchState:
        """The state at the beginning of the next generation."""
        owners = self.former_owners | {self.settings.principal.stored.user or "": self.generation}
        owners.pop(settings.principal.stored.user or "", None)
        return BatchState(
            id=self.id,
            settings=settings.following(self.settings),
            task_queue=task_queue,
            created=self.created,
            commands=self.commands + 1,
            generation=self.generation + 1,
            former_owners=owners,
            paused=_pause_for_held(self.counts, held_because),
            held_because=held_because,
            counts=self.counts,
            money=self.money,
        )

    def interrupted(self, reason: str) -> Self:
        """The state after a command has paused the batch. Only a cancellation replaces an earlier reason."""
        paused = reason if reason.startswith(CANCELLED) else self.paused or reason
        return self.model_copy(update={"paused": paused, "is_interrupted": True, "commands": self.commands + 1})

    def restored(self) -> Self:
        """The state after a restore has stopped the batch."""
        paused = "a backup was restored, so its unfinished lines may have run"
        return self.model_copy(update={"paused": paused, "is_restored": True}).interrupted(paused)


def _pause_for_held(counts: Counter[str], reason: str) -> str:
    """The reason for a pause if only held lines are left; otherwise empty."""
    return reason if counts[HELD] and not counts[QUEUED] and not counts[RUNNING] else ""


def _reason_to_pause(state: BatchState) -> str:
    """Why a batch has to pause itself; empty if it does not."""
    settings = state.settings
    if state.started == settings.limit:
        return "it has reached its limit"
    # The user's own threshold replaces the default rule.
    if settings.stop_after:
        return f"{state.failed} lines failed" if settings.stop_after.reached(state.failed, state.lines) else ""
    # Failures often end sooner than the successes that run with them, so a streak below the concurrency is normal.
    if state.streak.lines >= max(_SHORTEST_STREAK, settings.concurrency):
        return f"{state.streak.lines} lines in a row failed for one reason"
    return ""
