"""The workflow that previews the revocation of many sagas, waits for a confirmation, and then revokes exactly those.

It handles one page of sagas in each run, and stores that page in a workflow of its own. So neither its history nor any
process's memory grows with the selection::

    previewing   select a page, and preview the undo of each step   stores  <job>/preview/1, 2, ...
    previewed    wait for a confirmation, for a day at most
    revoking     preview every saga again, and revoke it if it can  stores  <job>/report/1, 2, ...

Each saga's ledger has its revocation, which starts only once. So a job that is killed undoes nothing twice.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from functools import partial
from operator import not_
from typing import Literal, Self

from pydantic import Field
from temporalio import activity, workflow
from temporalio.common import RetryPolicy
from temporalio.exceptions import ActivityError, ApplicationError

from countermand.saga.audit.entries import Actor
from countermand.saga.execution.activity_context import heartbeats
from countermand.saga.execution.activity_scheduling import despite_outage, was_not_taken
from countermand.saga.history.segments import read_state
from countermand.saga.history.temporal_queries import StoredData, count_workers, read_start_input
from countermand.saga.ledger.handover import RevocationJobRef, RevocationTrigger
from countermand.saga.model.activity_inputs import REFUSED, PreviewInput, preview_name
from countermand.saga.model.changed_values import UndoPreview, short_digest
from countermand.saga.model.default_timeouts import CALL_TIMEOUT, MAX_RATE_WAIT, SLOW_HEARTBEAT_TIMEOUT
from countermand.saga.model.exception_formatting import as_one_line, for_developer, without_detail
from countermand.saga.model.reports import ResidualStatus, SagaState
from countermand.saga.model.types import FrozenModel, Text
from countermand.saga.model.user_accounts import may_be_same_person
from countermand.saga.model.workflow_helpers import despite_late_heartbeats, wait_until
from countermand.saga.recovery.revoking import NotRevocable, revoke_as
from countermand.saga.recovery.saga_reader import SagaDetail, read_saga
from countermand.saga.revocation.group_previews import WORKER_WITHIN, preview_in_groups, preview_input
from countermand.saga.revocation.preview import (
    ExpectedOutcome,
    PreviewOrError,
    ProjectedState,
    RevocationPredictor,
    RevocationTotals,
    SagaPreview,
    absent_steps,
)
from countermand.saga.revocation.selection import (
    CHOOSE,
    SelectedSaga,
    SelectedStep,
    Selection,
    SelectionCursor,
    SelectionPage,
)

VALID_FOR = timedelta(days=1)
"""How long a preview, or a job that was stopped, waits for its confirmation."""

_SAGAS_PER_WORKER = 8
"""How many sagas a job previews or revokes at the same time, for each worker of its task queue."""

_OUTAGE_TIMEOUT = timedelta(minutes=30)
"""How long a confirmed job waits for a provider, for each page."""

_MOST_SKIPPED = 50
"""How many skipped sagas a run passes on, so that they fit into a payload. One that is dropped stays a conflict."""

_POLL_SECONDS = 1.0
_ENDS_SOON = {ResidualStatus.RETRYING, ResidualStatus.SECOND_CHECK}
_PREVIEW_RETRIES = RetryPolicy(initial_interval=timedelta(milliseconds=200), maximum_attempts=4)
_READ_RETRIES = RetryPolicy(initial_interval=timedelta(milliseconds=200), maximum_attempts=10)
_UNTIL_DONE = RetryPolicy(initial_interval=timedelta(milliseconds=200), maximum_interval=timedelta(seconds=10))

_READ_PREVIEW = "countermand.read_preview"
_COUNT_WORKERS = "countermand.count_workers"


class JobPhase(StrEnum):
    """How far a job is.

    Attributes:
        PREVIEWING: It previews the sagas.
        PREVIEWED: It waits for a confirmation.
        REVOKING: It undoes the sagas.
        STOPPED: It starts no more revocations, until it is confirmed again.
        DONE: It has ended.
        UNCONFIRMED: It has ended without a confirmation, and has changed nothing.
    """

    PREVIEWING = "previewing"
    PREVIEWED = "previewed"
    REVOKING = "revoking"
    STOPPED = "stopped"
    DONE = "done"
    UNCONFIRMED = "unconfirmed"


class JobConfirmation(FrozenModel):
    """The confirmation of a preview.

    Attributes:
        by: Who has confirmed it, as the audit log names people.
        reason: The reason, for the audit log.
    """

    by: Actor
    reason: Text = Field(max_length=1000)


class RevocationJobStatus(FrozenModel):
    """The preview of a revocation, and the progress of its job.

    Attributes:
        id: The job's id, by which it is confirmed.
        selection: The sagas that were asked for.
        requester: Who has asked, as the audit log names people.
        owner: The user whose scope it was requested with; None for an operator's job.
        is_unscoped: Whether it needs no scope: it was requested without one, and has no saga with a principal.
        phase: How far it is.
        four_eyes: Whether a chosen saga's policy requires that another person confirms.
        confirmation: The confirmation, once there is one.
        preview: The totals of the preview.
        done: The totals of the sagas that the job has finished with.
        previewed_pages: The number of stored pages of the preview.
        reported_pages: The number of stored pages of the report.
        unreachable: By tool, how many sagas wait for its provider, which has to be asked before they are undone.
    """

    id: str
    selection: Selection
    requester: Actor
    owner: str | None = None
    is_unscoped: bool = Field(default=False, exclude_if=not_)
    phase: JobPhase = JobPhase.PREVIEWING
    four_eyes: bool = False
    confirmation: JobConfirmation | None = None
    preview: RevocationTotals = RevocationTotals()
    done: RevocationTotals = RevocationTotals()
    previewed_pages: int = 0
    reported_pages: int = 0
    unreachable: dict[str, int] = Field(default={}, exclude_if=not_)

    @property
    def is_working(self) -> bool:
        """Whether its totals are changing."""
        return self.phase in {JobPhase.PREVIEWING, JobPhase.REVOKING}

    @property
    def to_undo(self) -> int:
        """The number of sagas that the preview would revoke."""
        return self.preview.sagas.get(ExpectedOutcome.UNDO, 0)


class PreviewedSaga(FrozenModel):
    """A saga as it was chosen, with its preview and the digests of all objects that its undos change or use.

    ``repeats`` are later sagas that have only set its values again. They are the same order, and are revoked with it.
    """

    saga: SelectedSaga
    preview: SagaPreview
    changes: tuple[str, ...]
    uses: tuple[str, ...]
    repeats: tuple[SelectedSaga, ...] = Field(default=(), exclude_if=not_)

    @property
    def changed_nothing(self) -> bool:
        """Whether the saga never had an effect. An order that staff have cancelled has had one."""
        restores_something = any(step.values for step in self.preview.steps)
        return self.saga.showed_no_change and self.preview.is_fine and not restores_something

    def with_repeats(self, skipped: Sequence[PreviewedSaga]) -> Self:
        """A copy with those of some later sagas that rely on this one, although they have changed nothing."""
        repeats = [later.saga for later in skipped if not set(self.changes).isdisjoint(later.uses)]
        return self.model_copy(update={"repeats": tuple(repeats)})

    def must_follow(self, newer: PreviewedSaga) -> bool:
        """Whether this saga's undos have to wait for a newer saga's, because they may have an object in common."""
        is_unclear = any(step.may_depend_on_others for step in self.preview.steps) and not self._has_locks_like(newer)
        if is_unclear or self.preview.prospect is not ExpectedOutcome.UNDO:
            # Any newer saga may be the cause, in a way that no digest shows.
            return True
        changes = set(self.changes)
        if not changes.isdisjoint(newer.changes) or not changes.isdisjoint(newer.uses):
            return True
        # Two sagas that only use the same object are independent.
        return not set(self.uses).isdisjoint(newer.changes)

    def _has_locks_like(self, other: PreviewedSaga) -> bool:
        """Whether all undos of two sagas have the same lock templates, so that different locks mean different objects.

        With ``cart:{principal.user}`` throughout, Ada's orders can't affect Bob's. But a bulk update that locks
        ``tickets``, or nothing, may change what another tool locks as ``ticket:{args.id}``.
        """
        templates = {step.lock_templates for step in (*self.saga.steps, *other.saga.steps) if step.undo is not None}
        return len(templates) == 1 and all(templates)


class RevocationJobInput(FrozenModel):
    """What one run of a job passes to the next. ``cursor`` is None once the preview is complete.

    With ``page``, the job previews those sagas, and does not search for any. ``skipped`` has the sagas that ``last``
    has passed over, because they have changed nothing.
    """

    status: RevocationJobStatus
    cursor: SelectionCursor | None
    forecast: ProjectedState = ProjectedState()
    page: SelectionPage | None = Field(default=None, exclude_if=not_)
    skipped: tuple[PreviewedSaga, ...] = Field(default=(), exclude_if=not_)


def page_id(job_id: str, kind: Literal["preview", "report"], number: int) -> str:
    """The id of the workflow that stores a page, numbered from 1."""
    return f"{job_id}/{kind}/{number}"


@workflow.defn(name="RevocationJob")
class RevocationJob:
    """Previews a selection, and revokes its sagas once that is confirmed."""

    @workflow.init
    def __init__(self, given: RevocationJobInput) -> None:
        self._status = given.status
        self._slots = asyncio.Semaphore(_SAGAS_PER_WORKER)
        self._outage_deadline = workflow.now() + _OUTAGE_TIMEOUT
        self._unreachable: dict[str, str] = {}

    @workflow.run
    async def run(self, given: RevocationJobInput) -> RevocationJobStatus:
        """Handle one page, and continue as a new run."""
        # The preview has pages left.
        if given.cursor is not None:
            page = given.page or await _read(CHOOSE, [self._status.selection, given.cursor], SelectionPage)
            workflow.continue_as_new(await self._preview_page(page, given))

        if self._status.phase is JobPhase.PREVIEWED:
            # A preview with nothing to undo does not wait.
            within = VALID_FOR if self._status.to_undo else timedelta()
            await wait_until(
                lambda: self._status.phase is not JobPhase.PREVIEWED, within=within, summary="a confirmation"
            )
        # The preview has expired, was discarded, or has nothing to undo.
        if self._status.confirmation is None:
            self._set(phase=JobPhase.UNCONFIRMED)
            return self._status

        await self._revoke_page(self._status.reported_pages + 1)
        if self._status.reported_pages < self._status.previewed_pages:
            workflow.continue_as_new(RevocationJobInput(status=self._status, cursor=None))
        self._set(phase=JobPhase.DONE)
        return self._status

    @workflow.query
    def status(self) -> RevocationJobStatus:
        """The job's phase and totals."""
        return self._status.model_copy(update={"unreachable": dict(Counter(self._unreachable.values()))})

    @workflow.update
    def confirm(self, confirmation: JobConfirmation) -> None:
        """Begin to revoke, or continue after a stop."""
        # The first confirmation remains the one that the audit log names.
        self._set(phase=JobPhase.REVOKING, confirmation=self._status.confirmation or confirmation)
        self._outage_deadline = workflow.now() + _OUTAGE_TIMEOUT

    @confirm.validator
    def _check(self, confirmation: JobConfirmation) -> None:
        status = self._status
        if status.phase not in {JobPhase.PREVIEWED, JobPhase.REVOKING, JobPhase.STOPPED}:
            raise ApplicationError(f"{status.id} is {status.phase}, so it can't be confirmed")
        # Once another person has confirmed the job, its requester may continue it after a stop.
        needs_other_person = status.four_eyes and status.confirmation is None
        if needs_other_person and may_be_same_person(_account(confirmation.by), _account(status.requester)):
            raise ApplicationError(f"four_eyes: another person than its requester has to confirm {status.id}")

    @workflow.signal
    def stop(self) -> None:
        """Start no more revocations; or discard a preview."""
        if self._status.phase is JobPhase.REVOKING:
            self._set(phase=JobPhase.STOPPED)
        elif self._status.phase in {JobPhase.PREVIEWING, JobPhase.PREVIEWED}:
            self._set(phase=JobPhase.UNCONFIRMED)

    def _set(self, **changes: object) -> None:
        self._status = self._status.model_copy(update=changes)

    # The preview.

    async def _preview_page(self, page: SelectionPage, given: RevocationJobInput) -> RevocationJobInput:
        """Preview the next page of sagas, store that preview, and return the input of the job's next run."""
        known = await preview_in_groups(page.sagas, at_once=await self._scale_to_workers(len(page.sagas)))
        previews_by_saga = await asyncio.gather(
            *(self._in_slot(partial(_complete_previews, saga, known)) for saga in page.sagas)
        )

        predictor = RevocationPredictor(given.forecast)
        previewed: list[PreviewedSaga] = []
        for saga, undo_previews in zip(page.sagas, previews_by_saga, strict=True):
            previewed.append(_previewed(saga, predictor.predict(saga, undo_previews), undo_previews))
        skipped = given.skipped
        if self._status.selection.last:
            # A page then has one saga. If that was no order, the search continues.
            skipped += tuple(each for each in previewed if each.changed_nothing)
            previewed = [each.with_repeats(skipped) for each in previewed if not each.changed_nothing]
        await self._store("preview", self._status.previewed_pages + 1, previewed)
        self._count_page(previewed)

        if self._status.phase is JobPhase.UNCONFIRMED:
            # The preview was discarded meanwhile.
            return RevocationJobInput(status=self._status, cursor=None)
        has_found_last = self._status.selection.last and bool(previewed)
        if page.next is None or has_found_last:
            self._set(phase=JobPhase.PREVIEWED)
            return RevocationJobInput(status=self._status, cursor=None)
        return RevocationJobInput(
            status=self._status, cursor=page.next, forecast=predictor.projected_state, skipped=skipped[-_MOST_SKIPPED:]
        )

    def _count_page(self, page: Sequence[PreviewedSaga]) -> None:
        """Add a stored page of the preview to the job's status."""
        self._set(previewed_pages=self._status.previewed_pages + 1)
        for each in page:
            self._set(preview=self._status.preview.plus(each.preview))
            if any(saga.four_eyes for saga in (each.saga, *each.repeats)):
                self._set(four_eyes=True)
            if each.saga.user is not None:
                # It may have committed since the request was checked.
                self._set(is_unscoped=False)

    # The revocations.

    async def _revoke_page(self, number: int) -> None:
        """Revoke a page's sagas, and store their report. Only sagas that share no object are revoked concurrently."""
        page = await _read(_READ_PREVIEW, [page_id(self._status.id, "preview", number)], list[PreviewedSaga])
        await self._scale_to_workers(len(page))
        # A page has its newest saga first, so a saga can only have to follow those whose tasks exist already.
        tasks: list[asyncio.Task[SagaPreview]] = []
        for index, each in enumerate(page):
            before = [tasks[newer] for newer in range(index) if each.must_follow(page[newer])]
            tasks.append(asyncio.create_task(self._finish(each, before)))

        report = await asyncio.gather(*tasks)
        await self._store("report", number, report)
        self._set(reported_pages=number)

    async def _finish(self, previewed: PreviewedSaga, before: Sequence[Awaitable[object]]) -> SagaPreview:
        """Wait for the sagas ``before`` this one, revoke it if it can be undone then, and return its result."""
        for newer in before:
            await newer
        for repeat in previewed.repeats:
            await self._revoke(repeat)
        preview = await self._in_slot(partial(self._revoke, previewed.saga))
        self._set(done=self._status.done.plus(preview))
        return preview

    async def _revoke(self, saga: SelectedSaga) -> SagaPreview:
        """Preview a saga again, whatever its first preview said, and revoke it if it can be undone."""
        await self._wait_while_stopped()
        began = workflow.now()
        preview = RevocationPredictor().predict(
            saga, await _preview_undos(saga, self._unreachable, self._outage_deadline)
        )
        # An outage may have lasted until after a stop.
        await self._wait_while_stopped()
        status = self._status
        # Only a confirmed job gets here. The second test is for the type checker.
        if preview.prospect is not ExpectedOutcome.UNDO or status.confirmation is None:
            return preview

        job = RevocationJobRef(id=status.id, requester=status.requester, selection=str(status.selection))
        why = RevocationTrigger(
            by=status.id, actor=status.confirmation.by, job=job, absent=absent_steps(preview, began)
        )
        try:
            state = await workflow.execute_activity(
                revoke_chosen,
                args=[saga.id, saga.execution, why, status.confirmation.reason],
                start_to_close_timeout=timedelta(hours=1),
                heartbeat_timeout=SLOW_HEARTBEAT_TIMEOUT,
                retry_policy=_UNTIL_DONE,
            )
        except ActivityError as error:
            # The report then shows each step as unavailable, for this reason.
            failure = _failure_of(error)
            return RevocationPredictor().predict(saga, [failure for _ in saga.steps])
        return preview.model_copy(update={"state": state})

    async def _wait_while_stopped(self) -> None:
        def is_continued() -> bool:
            return self._status.phase is not JobPhase.STOPPED

        if is_continued():
            return
        if not await wait_until(is_continued, within=VALID_FOR, summary="stopped"):
            raise ApplicationError("it was stopped, and not continued within a day")

    async def _scale_to_workers(self, sagas: int) -> int:
        """Set the concurrency for a page of this many sagas, and return it."""
        workers = await _read(_COUNT_WORKERS, [], int) if sagas > _SAGAS_PER_WORKER else 1
        slots = _SAGAS_PER_WORKER * max(workers, 1)
        self._slots = asyncio.Semaphore(slots)
        return slots

    async def _in_slot[T](self, work: Callable[[], Awaitable[T]]) -> T:
        async with self._slots:
            return await work()

    async def _store(self, kind: Literal["preview", "report"], number: int, page: Sequence[FrozenModel]) -> None:
        await workflow.execute_child_workflow(StoredData.run, page, id=page_id(self._status.id, kind, number))


def _account(actor: str) -> str:
    """The name in an actor such as ``operator:ada``. One person may act in several roles."""
    return actor.partition(":")[2]


def _previewed(saga: SelectedSaga, preview: SagaPreview, undo_previews: Sequence[PreviewOrError]) -> PreviewedSaga:
    """Add to a saga's preview the objects that it changes or uses, by its record and by what its tools have seen."""
    changes: list[str] = []
    uses: list[str] = []
    if saga.thread:
        # A later turn may build on an earlier one in ways that no argument shows. So the thread counts as an object.
        changes.append(short_digest(["thread", saga.thread]))
    available = [undo_preview for undo_preview in undo_previews if isinstance(undo_preview, UndoPreview)]
    for source in (*saga.steps, *available):
        changes += source.changes
        uses += source.uses
    # The later sagas that rely on this one have to be undone first.
    for undo_preview in available:
        changes += undo_preview.harmed
    return PreviewedSaga(saga=saga, preview=preview, changes=tuple(changes), uses=tuple(uses))


async def _complete_previews(saga: SelectedSaga, known: Mapping[PreviewInput, UndoPreview]) -> list[PreviewOrError]:
    """Preview those undos of a saga that no group has."""
    return [known.get(preview_input(saga, step)) or await _preview_undo(saga, step, {}, None) for step in saga.steps]


async def _preview_undos(
    saga: SelectedSaga, unreachable: dict[str, str], retry_until: datetime
) -> list[PreviewOrError]:
    """Preview a saga's undos. While one is retried, ``unreachable`` has its tool under the saga's id."""
    return [await _preview_undo(saga, step, unreachable, retry_until) for step in saga.steps]


async def _preview_undo(
    saga: SelectedSaga, step: SelectedStep, unreachable: dict[str, str], retry_until: datetime | None
) -> PreviewOrError:
    """Ask a step's tool what its undo would find now. Return the reason as a text if the tool can't be asked."""
    if step.undo is None:
        # The step is irreversible, so there is nothing to preview.
        return UndoPreview()
    is_own_queue = saga.task_queue == workflow.info().task_queue
    run_preview = partial(
        workflow.execute_activity,
        preview_name(step.tool),
        preview_input(saga, step),
        result_type=UndoPreview,
        summary=f"step {step.no} of {saga.id}",
        task_queue=saga.task_queue,
        # This job's own queue has a worker. Another application's may have none, and the preview would wait forever.
        schedule_to_start_timeout=None if is_own_queue else WORKER_WITHIN,
        start_to_close_timeout=CALL_TIMEOUT + MAX_RATE_WAIT,
        retry_policy=_PREVIEW_RETRIES,
    )

    async def preview_if_served() -> PreviewOrError:
        try:
            return await despite_late_heartbeats(run_preview)
        except ActivityError as error:
            if not was_not_taken(error):
                unreachable[saga.id] = step.tool
                raise
            return "no worker of its application is running"

    try:
        return await despite_outage(preview_if_served, retry_until - workflow.now() if retry_until else timedelta())
    except ActivityError as error:
        return _failure_of(error)
    finally:
        unreachable.pop(saga.id, None)


def _failure_of(error: ActivityError) -> str:
    """Say why a preview or a revocation failed, as the note of a step."""
    cause = error.cause
    if isinstance(cause, ApplicationError) and cause.type in {REFUSED, NotRevocable.__name__}:
        return for_developer("it was refused", as_one_line(without_detail(cause.message)))
    return for_developer("its provider is unavailable, or its tool is gone", as_one_line(str(cause)))


async def _read[T](name: str, args: Sequence[object], result_type: type[T]) -> T:
    """Run an activity that only reads. If that keeps failing, as for a record that was edited, the job fails."""
    return await workflow.execute_activity(
        name, args=args, result_type=result_type, start_to_close_timeout=CALL_TIMEOUT, retry_policy=_READ_RETRIES
    )


@activity.defn(name=_READ_PREVIEW)
async def read_preview(workflow_id: str) -> list[PreviewedSaga]:
    """Read a stored page of a preview."""
    return await read_start_input(activity.client(), workflow_id, list[PreviewedSaga])


@activity.defn(name=_COUNT_WORKERS)
async def count_own_workers() -> int:
    """Count the workers of the job's task queue."""
    return await count_workers(activity.client(), activity.info().task_queue)


@activity.defn(name="countermand.revoke_chosen")
async def revoke_chosen(saga_id: str, execution: str, why: RevocationTrigger, reason: str) -> SagaState:
    """Revoke a saga, or wait for the revocation that has begun."""
    async with heartbeats():
        try:
            report = await revoke_as(activity.client(), saga_id, why, reason, execution=execution)
        except NotRevocable as error:
            raise ApplicationError(str(error), type=NotRevocable.__name__, non_retryable=True) from None

        # While an undo is retried or rechecked, it and those of older sagas would take each other for conflicts.
        state = report.state
        residuals = report.residuals
        deadline = datetime.now(UTC) + _OUTAGE_TIMEOUT
        while any(each.status in _ENDS_SOON for each in residuals) and datetime.now(UTC) < deadline:
            await asyncio.sleep(_POLL_SECONDS)
            saga = await read_saga(activity.client(), saga_id)
            # An operator may keep a conflict meanwhile. Only this state has a report read which steps are undone.
            if state is not SagaState.NEEDS_ATTENTION:
                state = saga.state or state
            residuals = saga.residuals
            if await _waits_for_person(saga):
                break
        return state


async def _waits_for_person(saga: SagaDetail) -> bool:
    """Whether a saga's undos wait for the lock of a saga that needs attention."""
    holders = [await read_state(activity.client(), wait.holder) for wait in saga.lock_waits]
    return SagaState.NEEDS_ATTENTION in holders
