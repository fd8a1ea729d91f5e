"""Accepts one answer for each interrupt, in whichever processes the answers arrive.

LangGraph lets any number of runs resume one checkpoint. If two reviewers answer at once, both answers are acted on. So
a run first takes a permit for the checkpoint, and releases it when it ends::

    Ada: "ship"       permit 1 . . . ships . . . release
    Bob: "refund"          finds "ship" in permit 1: AnswerConflict
    Ada, again             waits for the release . . . gets the outcome of her first answer
    Eve, to another        waits for the release . . . permit 2
    interrupt

Permits are pending writes of that checkpoint, because a run that has had no effect has no saga, and needs no Temporal.
A checkpointer keeps the first write under a task id, which makes "permit 1" a compare-and-set. If one overwrites
instead, or if a slow run's permit expires, the saga's lease still lets only one run make calls.
"""

import uuid
from collections.abc import Collection
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any, cast

from langgraph.types import Command

from countermand.agents.langgraph.approvals import asks_for_consent
from countermand.agents.langgraph.internals import names_interrupts, writes_of
from countermand.agents.langgraph.threads.idempotent_requests import input_digest
from countermand.agents.langgraph.threads.permit_log import (
    PERMIT,
    RELEASE,
    Permit,
    PermitLog,
    PermitRelease,
)
from countermand.agents.langgraph.threads.thread import GraphThread, StartingCheckpoint
from countermand.agents.langgraph.transaction.keyed_requests import OriginalRequestOutcome, first_outcome
from countermand.agents.langgraph.transaction.transaction import Transaction, logger
from countermand.saga.client.loop_bridge import WaitingCaller
from countermand.saga.client.saga_client import RunInProgress
from countermand.saga.model.errors import AnswerConflict, CountermandError, NothingToResume
from countermand.saga.model.reports import SagaState, undid_nothing
from countermand.saga.model.types import FrozenModel
from countermand.saga.workflows.lease import TAKEOVER_AFTER


class ResumePermit:
    """One run's permit for the checkpoint that it resumes.

    Attributes:
        input: The input to run the graph with. An answer gets its interrupt's id if the thread may have moved on.
        checkpoint: The id of the checkpoint that the run has to release; empty if there is none.
        left_unanswered: The pending interrupts that the input does not answer.
        decides_nothing: Whether the input has turned out to be neither yes nor no.
    """

    def __init__(self, transaction: Transaction, thread: GraphThread, given: object) -> None:
        self.input = given
        self._command = cast("Command[Any]", given)
        self.checkpoint = ""
        self.left_unanswered: set[str] = set()
        self.decides_nothing = False
        self._transaction = transaction
        self._thread = thread
        self._owner = uuid.uuid4().hex
        self._number = 0
        self._has_taken_over = False
        # A breakpoint has no interrupt, so its answer gets an id that is derived from its checkpoint.
        self._breakpoint_id = ""
        # The input's answers, by interrupt id, and the ids of those that another run has given before.
        self._answers: dict[str, object] = {}
        self._duplicates: set[str] = set()

    def take_over(self, origin: StartingCheckpoint) -> object:
        """Take the place of a run that has died with the same input, and return the input that continues it.

        If that run has died at the pause that it has answered, its checkpoint may lack the answer.
        """
        open_permit = PermitLog.of(origin.writes).open_permit
        self._has_taken_over = True
        if open_permit is None or getattr(self.input, "resume", None) is None:
            self.input = None
        elif not names_interrupts(self._command):
            # Without its id, the answer could go to a question that the dead run has asked since.
            self._command = replace(self._command, resume=dict.fromkeys(open_permit.answers, self._command.resume))
            self.input = self._command
        return self.input

    async def acquire(
        self, origin: StartingCheckpoint, caller: WaitingCaller, *, has_sagas: bool, has_key: bool
    ) -> OriginalRequestOutcome | None:
        """Take the permit for the run's checkpoint, or return the outcome of an earlier run with the same answers.

        Args:
            origin: Where the run starts.
            caller: Uses the checkpointer.
            has_sagas: Whether the thread may have a saga. If not, Temporal is not asked.
            has_key: Whether the answer has an idempotency key of its own.

        Raises:
            AnswerConflict: An interrupt has another answer.
            CountermandError: The answer could be the copy of an earlier one, and would approve a call.
            NothingToResume: The thread's run has raised none of the interrupts that the input names.
            RunInProgress: Another run has the checkpoint. Read the origin again, and repeat this call.
        """
        has_waited = bool(self._answers)
        if not has_waited:
            self._answers = await self._answers_in_input(origin, caller)
            if self._answers and not (has_key or names_interrupts(self._command)):
                await self._check_first_question(origin, caller)
        if not self._answers:
            self._inherit_last_permit(origin)
            return None

        pending = {interrupt.id for interrupt in origin.interrupts}
        self.left_unanswered = pending - self._answers.keys()
        is_late = self._answers.keys().isdisjoint({*pending, _id_of_breakpoint(origin)})
        log = await self._find_log(origin, caller) if is_late else PermitLog.of(origin.writes)
        digests = await caller.call(self._digests, None)
        self._check_against(log, digests)

        is_duplicate = self._duplicates == self._answers.keys()
        if has_waited or is_late:
            # Without its id, the answer would go to whichever interrupt comes next.
            self.input = replace(self._command, resume=self._answers)
            if is_duplicate and (outcome := await self._first_outcome(origin, log, caller, has_sagas=has_sagas)):
                return outcome
        if self.checkpoint != origin.checkpoint_id:
            await self._write_permit(origin, digests, caller)
        if is_duplicate and origin.revisions and not is_late and log.open_permit is None:
            # The failed turn has stored its message. A chat within one task would take this copy for the next one.
            # An id that matches no interrupt only continues the run. None would replay a checkpoint that is named.
            self.input = replace(self._command, resume={uuid.uuid4().hex: True})
        return None

    async def release(
        self, caller: WaitingCaller, *, raised: Collection[str], used: bool, failed: bool, paused: bool
    ) -> None:
        """Let other runs resume the checkpoint.

        Args:
            caller: Uses the checkpointer.
            raised: The ids of the interrupts that the run has raised. One id may be asked again, as after "maybe".
            used: False if the input was rejected, so that its interrupts still need answers.
            failed: Whether the run has ended with an error.
            paused: Whether it waits to be resumed again.
        """
        # A run without answers takes the place of the last permit's run only by continuing its work.
        if not self.checkpoint or not (used or self._answers):
            return
        reopened = set(raised)
        if self._breakpoint_id and (paused or failed):
            # The breakpoints of a subgraph share one checkpoint of the outermost graph.
            reopened.add(self._breakpoint_id)
        if not used:
            reopened.update(self._answers.keys() - self._duplicates)
        record = PermitRelease(
            number=self._number, reopened=tuple(reopened), failed=failed, decided_nothing=self.decides_nothing
        )
        try:
            await self._write(self.checkpoint, uuid.uuid4(), RELEASE, record, caller)
        except Exception as problem:  # noqa: BLE001 - the permit expires, and the run's outcome must reach its caller
            logger.info("a run could not release its permit for thread %s: %r", self._thread.id, problem)

    async def _answers_in_input(self, origin: StartingCheckpoint, caller: WaitingCaller) -> dict[str, object]:
        """The input's answers, by interrupt id. Empty if it has none, or if LangGraph will reject it as ambiguous."""
        if not isinstance(self.input, Command) or self._command.resume is None:
            return {}
        answer = self._command.resume
        if names_interrupts(self._command):
            return dict(answer)
        if origin.interrupts:
            return {origin.interrupts[0].id: answer} if len(origin.interrupts) == 1 else {}

        # Nothing is pending. Either the answer comes too late, or it continues the run after a breakpoint.
        logs = await self._logs(origin, caller)
        names_answered_checkpoint = origin.is_named and origin.listed
        # LangGraph would drop a new answer, and continue the failed run with the earlier one.
        has_stopped_at_error = origin.has_failed and not origin.listed
        if logs and (logs[0].open_permit or not origin.awaited or names_answered_checkpoint or has_stopped_at_error):
            return dict.fromkeys(logs[0].permits[-1].answers, answer)
        if not origin.awaited:
            return {}
        self._breakpoint_id = _id_of_breakpoint(origin)
        return {self._breakpoint_id: answer}

    async def _check_first_question(self, origin: StartingCheckpoint, caller: WaitingCaller) -> None:
        """Raise if an answer without an id is for an approval, and its run has had another decision before."""
        if not any(map(asks_for_consent, origin.interrupts)):
            return
        for log in await self._logs(origin, caller):
            of_run = [permit for permit in log.decisions if permit.saga in {origin.saga_ref.saga, ""}]
            if any(permit.answers.keys() - self._answers.keys() for permit in of_run):
                # The id is not in the message: it has to come from the question that the user has seen.
                raise CountermandError(
                    "the answer was not used, since it could be a copy of the run's last one, and the run still waits: "
                    'send Command(resume={result["__interrupt__"][0].id: answer}), with the result that has asked; or '
                    "give each answer an idempotency_key of its own"
                )

    def _inherit_last_permit(self, origin: StartingCheckpoint) -> None:
        """Let a run without answers release the last permit, as ``invoke(None)`` must after that run has crashed."""
        permits = PermitLog.of(origin.writes).permits
        if permits:
            self.checkpoint = origin.checkpoint_id
            self._number = permits[-1].number

    async def _logs(self, origin: StartingCheckpoint, caller: WaitingCaller) -> list[PermitLog]:
        """Read the logs of the checkpoints at which the thread's run was answered, the newest first."""
        earlier = [await self._read(checkpoint, caller) for checkpoint in reversed(origin.saga_ref.answered_at)]
        return [log for log in (PermitLog.of(origin.writes), *earlier) if log.permits]

    async def _find_log(self, origin: StartingCheckpoint, caller: WaitingCaller) -> PermitLog:
        """Find the log with the earlier answers to the input's interrupts. Raises ``NothingToResume``."""
        for log in await self._logs(origin, caller):
            if any(permit.answers.keys() & self._answers.keys() for permit in log.permits):
                return log
        raise NothingToResume(
            f"the thread {self._thread.id!r} does not wait for the interrupt {min(self._answers)}, so the answer was "
            "not used: read the thread's state for its open interrupts"
        )

    def _digests(self) -> dict[str, str]:
        """The digest of each answer. An update or a ``goto`` that comes with an answer is part of the decision."""
        command = self._command
        return {
            interrupt_id: input_digest(self._thread.graph, [answer, command.update, command.goto])
            for interrupt_id, answer in self._answers.items()
        }

    def _check_against(self, log: PermitLog, digests: dict[str, str]) -> None:
        """Record which answers are duplicates. Raises ``AnswerConflict`` or ``RunInProgress``."""
        others = replace(log, permits=[permit for permit in log.permits if permit.owner != self._owner])
        accepted = others.accepted()
        for interrupt_id in digests.keys() & accepted.keys():
            if accepted[interrupt_id] != digests[interrupt_id]:
                raise AnswerConflict(interrupt_id)
            self._duplicates.add(interrupt_id)

        # A permit is not renewed. It expires in time for this run to take over the saga of a process that has died.
        expires_after = TAKEOVER_AFTER * self._transaction.saga_client.start.lease
        is_taken = others.open_permit and datetime.now(UTC) < others.open_permit.created + expires_after
        if is_taken and not self._has_taken_over:
            raise RunInProgress

    async def _first_outcome(
        self, origin: StartingCheckpoint, log: PermitLog, caller: WaitingCaller, *, has_sagas: bool
    ) -> OriginalRequestOutcome | None:
        """The outcome of the run that had the same answers; None if it has failed or died, and is to be continued."""
        key = min(self._answers)
        remote = self._transaction.saga(origin.saga_ref.saga)
        progress = await remote.progress() if has_sagas else None
        if progress is None:
            return OriginalRequestOutcome(key, None, {}, []) if log.has_succeeded else None

        report = progress.ended.report if progress.ended else None
        if report and undid_nothing(report) and log.has_succeeded:
            return OriginalRequestOutcome(key, report, {}, [])
        if progress.paused or (report and report.state is SagaState.COMMITTED):
            # This reads the current report, and raises if the saga was revoked since.
            first = await first_outcome(self._transaction.engine, remote, key, caller)
            return OriginalRequestOutcome(key, first.report, {}, [])
        return None

    async def _write_permit(self, origin: StartingCheckpoint, digests: dict[str, str], caller: WaitingCaller) -> None:
        """Append a permit to the origin's log. Raises ``RunInProgress`` if another run was faster."""
        number = len(PermitLog.of(origin.writes).permits) + 1
        permit = Permit(
            number=number, owner=self._owner, created=datetime.now(UTC), answers=digests, saga=origin.saga_ref.saga
        )
        task_id = uuid.uuid5(uuid.NAMESPACE_OID, f"{PERMIT} {number}")
        await self._write(origin.checkpoint_id, task_id, PERMIT, permit, caller)

        stored = await self._read(origin.checkpoint_id, caller)
        if any(other.number == number and other.owner != self._owner for other in stored.permits):
            self._check_against(stored, digests)
            raise RunInProgress
        self.checkpoint = origin.checkpoint_id
        self._number = number

    async def _read(self, checkpoint_id: str, caller: WaitingCaller) -> PermitLog:
        saved = await self._thread.read(self._thread.at(checkpoint_id=checkpoint_id), caller)
        return PermitLog.of(writes_of(saved)) if saved else PermitLog()

    async def _write(
        self, checkpoint_id: str, task_id: uuid.UUID, channel: str, record: FrozenModel, caller: WaitingCaller
    ) -> None:
        saver = self._thread.saver
        at = self._thread.at(checkpoint_id=checkpoint_id)
        await caller.call(saver.put_writes, saver.aput_writes, at, [(channel, record.model_dump_json())], str(task_id))


def _id_of_breakpoint(origin: StartingCheckpoint) -> str:
    """An id in the form of an interrupt's, which LangGraph gives to no task."""
    return uuid.uuid5(uuid.NAMESPACE_OID, origin.checkpoint_id).hex
