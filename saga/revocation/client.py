"""Revokes one saga; and starts, confirms, stops and reads the job that revokes a selection of sagas."""

import asyncio
import uuid
from collections.abc import Callable, Collection, Sequence
from contextlib import aclosing, suppress
from datetime import UTC, datetime, timedelta

from temporalio.client import (
    Client,
    WorkflowExecutionDescription,
    WorkflowExecutionStatus,
    WorkflowFailureError,
    WorkflowUpdateFailedError,
)
from temporalio.service import RPCError, RPCStatusCode

from countermand.saga.history.owners import ownership_of_saga
from countermand.saga.history.runs import ClosedSaga, describe_workflow, read_closed, why_gone
from countermand.saga.history.temporal_queries import if_found
from countermand.saga.ledger.handover import RevocationTrigger
from countermand.saga.model.access import UNSET_SCOPE, Ownership, Scope, TenantScope, UnsetScope, missing_scope
from countermand.saga.model.backoff import Backoff
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.exception_formatting import for_developer
from countermand.saga.model.ids import AUDIT, JOB
from countermand.saga.model.reports import LASTING, SagaReport, is_unresolved
from countermand.saga.model.types import ANONYMOUS, Principal
from countermand.saga.recovery.following import latest_report
from countermand.saga.recovery.revoking import NotRevocable, revocation, revoke_as, still_running, unless_stuck
from countermand.saga.revocation.job import (
    JobConfirmation,
    JobPhase,
    RevocationJob,
    RevocationJobInput,
    RevocationJobStatus,
)
from countermand.saga.revocation.preview import ExpectedOutcome, SagaPreview, absent_steps
from countermand.saga.revocation.recent_sagas import order_under_way, wait_for_records
from countermand.saga.revocation.report import RevocationLine, RevocationReport, revocation_lines, with_current_totals
from countermand.saga.revocation.selection import (
    NothingToRevoke,
    Selection,
    SelectionCursor,
    SelectionPage,
    check_is_anonymous,
    read_page,
    resolved,
    selected_saga,
    unfinished,
)

ProgressCallback = Callable[[RevocationJobStatus], None]

_SHOWN_SAGAS = 50
_SEALED_WITHIN = 2.0

_QUERY_TIMEOUT = timedelta(seconds=5)
_WORKER_WITHIN = timedelta(seconds=60)
_APPEND_TIMEOUT = timedelta(seconds=10)
"""How long a revocation waits for its saga's record."""

_CHECK_TIMEOUT = timedelta(minutes=30)
"""When a check ends whose caller has given up on it."""

_POLL_BACKOFF = Backoff(0.05, 1, factor=1.5)

_ADVICE_IF_LEFT_WHOLE = {
    ExpectedOutcome.CONFLICT: "a preview shows the later change. To undo the steps up to the conflict, and then decide "
    "it, pass --despite-conflicts",
    ExpectedOutcome.UNAVAILABLE: "a preview shows why. Try again, or to let the undos wait, pass --despite-conflicts",
    ExpectedOutcome.NOT_FOUND: "if it is gone, pass --despite-conflicts. If its undo names it by an id, declare "
    'undo_by="id", which needs no such check',
}


async def revoke(
    client: Client,
    saga_id: str,
    *,
    by: str,
    actor: str,
    reason: str,
    scope: Scope | UnsetScope = UNSET_SCOPE,
    despite_conflicts: bool = False,
) -> SagaReport:
    """Undo a committed saga, with the checks of a job, and wait for the result. A repeat undoes nothing twice.

    Args:
        client: Connected with ``CountermandPlugin``.
        saga_id: The saga.
        by: Identifies the request, to recognize a repeated one.
        actor: The person who requested it, as the audit log names people (``operator:NAME``, ``customer:NAME``).
        reason: The reason, for the audit log.
        scope: The user who has to have started the saga, or the tenant that it has to belong to. Only a saga
            without a principal needs none.
        despite_conflicts: Undo the steps up to the first conflict, which an operator then keeps or overwrites.

    Returns:
        The report of the rollback. Its ``residuals`` list what is not known to be gone.

    Raises:
        NotRevocable: The saga is outside the scope, did not commit, did nothing that can be undone, has a conflict or
            can't be checked; or its policy has ``four_eyes``, which needs ``preview_revoke`` and another person's
            ``confirm_revoke``.
        CountermandError: No worker can check the saga, or run its undos. Undos that have begun continue when one can.
        ValueError: The saga has a principal, and there is no scope.
    """
    await check_may_revoke(client, saga_id, scope)
    record = await _record_of(client, saga_id)
    is_repeat = await revocation(client, saga_id) is not None
    absent: dict[int, datetime] = {}
    if record is not None and record.state in LASTING and not is_repeat:
        if record.four_eyes:
            advice = "its policy has four_eyes: make a preview, as with --dry-run, and let them confirm that"
            raise NotRevocable(for_developer(f"another person has to confirm the revocation of {saga_id}", advice))
        if not despite_conflicts:
            absent = await _check_for_conflicts(client, record, actor)
    report = await revoke_as(client, saga_id, RevocationTrigger(by=by, actor=actor, absent=absent), reason)
    # The undos that the first request has left unfinished may have ended since.
    return await latest_report(client, report) if is_repeat and is_unresolved(report) else report


async def check_may_revoke(client: Client, saga_id: str, scope: Scope | UnsetScope) -> None:
    """Raise ``NotRevocable`` unless a scope controls a saga. The error does not reveal whether another's exists.

    Raises:
        ValueError: The saga has a principal, and there is no scope.
    """
    ownership = await ownership_of_saga(client, saga_id)
    if scope is UNSET_SCOPE:
        if ownership is not None and not ownership.may_control(ANONYMOUS):
            raise missing_scope(f"saga {saga_id!r} has a principal")
        scope = TenantScope()
    if ownership is not None and ownership.may_control(scope):
        return
    if isinstance(scope, Principal):
        raise NotRevocable(f"saga {saga_id!r} does not exist for user {scope.user!r}, or somebody else has started it")
    expired = await why_gone(client, saga_id) if ownership is None else None
    raise NotRevocable(expired or f"saga {saga_id!r} does not exist for tenant {scope.tenant!r}")


async def _record_of(client: Client, saga_id: str) -> ClosedSaga | None:
    """Read the record by which a saga is checked. Raises ``NotRevocable`` if that is yet to be written."""
    # If the saga has just committed, this waits until it has written its record.
    run = await describe_workflow(client, saga_id)
    # This is read before the record, so that an append which ends in between is not missed.
    append = await _await_retried_append(client, saga_id)
    record = await read_closed(client, saga_id)
    # The checks need the record, which a saga writes as it closes. In an outage, another workflow does that later.
    if run is not None and run.close_time is None:
        raise still_running(run)
    if record is None and append is not None and append.close_time is None:
        advice = "the audit log is behind: try again once it has the saga's record"
        raise NotRevocable(for_developer(f"saga {saga_id} can't be checked yet, so nothing was undone", advice))
    return record


async def _await_retried_append(client: Client, saga_id: str) -> WorkflowExecutionDescription | None:
    """Describe the workflow that retries a saga's audit append, if there is one, after a short wait for its end.

    One failed append is not an outage, and must not make a revocation fail right after the commit.
    """
    handle = client.get_workflow_handle(f"{AUDIT}{saga_id}")
    append = await if_found(handle.describe())
    if append is None or append.close_time is not None:
        return append
    with suppress(TimeoutError, WorkflowFailureError):
        await asyncio.wait_for(handle.result(), _APPEND_TIMEOUT.total_seconds())
    return await if_found(handle.describe())


async def _check_for_conflicts(client: Client, record: ClosedSaga, actor: str) -> dict[int, datetime]:
    """Preview a saga, and return its ``absent_steps``.

    Raises:
        NotRevocable: A job would leave the saga whole: it has a conflict, or can't be checked now.
    """
    [preview], began = await _preview_once(client, [record], actor)
    if advice := _ADVICE_IF_LEFT_WHOLE.get(preview.prospect):
        steps = "; ".join(str(step) for step in preview.for_customer().deciding_steps)
        error = NotRevocable(for_developer(f"nothing of {record.id} was undone: {steps}", advice))
        error.for_customer = preview.why_left_whole
        raise error
    return absent_steps(preview, began)


async def preview_each(client: Client, saga_ids: Sequence[str], *, actor: str) -> dict[str, SagaPreview]:
    """Preview what ``revoke`` would do to some committed sagas of one application, in this order. It checks no scope.

    A saga that has no record, or needs a second person, has no preview.

    Raises:
        CountermandError: A saga can't be checked yet, or no worker can check it.
    """
    records = [await _record_of(client, saga_id) for saga_id in saga_ids]
    revocable = [record for record in records if record and not record.four_eyes]
    if not revocable:
        return {}
    previews, _ = await _preview_once(client, revocable, actor)
    return {preview.id: preview for preview in previews}


async def _preview_once(
    client: Client, records: Sequence[ClosedSaga], actor: str
) -> tuple[list[SagaPreview], datetime]:
    """Preview some sagas by a job that nobody can confirm. Also returns when that has begun."""
    first = records[0]
    page = SelectionPage(sagas=tuple(selected_saga(client, record) for record in records), next=None)
    selection = Selection(id=first.id, tenant=first.principal.tenant)
    # A job that is discarded from the start ends with its preview.
    status = RevocationJobStatus(id=_new_job_id(), selection=selection, requester=actor, phase=JobPhase.UNCONFIRMED)
    job = await client.start_workflow(
        RevocationJob.run,
        RevocationJobInput(status=status, cursor=SelectionCursor(), page=page),
        id=status.id,
        task_queue=first.task_queue,
        execution_timeout=_CHECK_TIMEOUT,
    )
    status = await unless_stuck(client, job.id, job.result(), f"{first.id} can't be checked, so nothing was undone")
    return [line async for line in revocation_lines(client, status)], (await job.describe()).start_time


def _new_job_id() -> str:
    return f"{JOB}{uuid.uuid4().hex[:16]}"


async def start_preview(client: Client, selection: Selection, *, actor: str, scope: Scope | UnsetScope) -> str:
    """Start the preview of a selection, and return the id of its job. Raises as ``preview_revoke``."""
    is_unscoped = scope is UNSET_SCOPE
    if scope is UNSET_SCOPE:
        scope = TenantScope(tenant=selection.tenant)
    selection = await resolved(client, selection.within(scope), scope)
    under_way = None
    if selection.last:
        under_way = await order_under_way(client, selection)
    else:
        await wait_for_records(client, selection)
    if is_unscoped:
        await check_is_anonymous(client, selection)
    if under_way:
        raise unfinished(under_way)

    cursor = SelectionCursor()
    # The job reads the selection itself. One saga is read here to see that there is any, and to learn its task queue.
    newest = await read_page(client, selection, cursor, limit=1)
    while not newest.sagas and newest.next:
        newest = await read_page(client, selection, newest.next, limit=1)
    if newest.refusal:
        raise NotRevocable(newest.refusal)
    if not newest.sagas:
        raise NothingToRevoke(f"no committed saga is left to revoke ({selection})")

    owner = scope.user if isinstance(scope, Principal) else None
    status = RevocationJobStatus(
        id=_new_job_id(), selection=selection, requester=actor, owner=owner, is_unscoped=is_unscoped
    )
    given = RevocationJobInput(status=status, cursor=cursor)
    # The job runs on the workers of the sagas' application, which have their tools.
    await client.start_workflow(RevocationJob.run, given, id=status.id, task_queue=newest.sagas[0].task_queue)
    return status.id


async def preview_revoke(
    client: Client,
    selection: Selection,
    *,
    actor: str,
    scope: Scope | UnsetScope,
    progress: ProgressCallback = lambda _: None,
) -> RevocationReport:
    """Show what revoking a selection of sagas would do. It changes nothing, and can be confirmed for a day.

    Args:
        client: Connected with ``CountermandPlugin``.
        selection: The sagas.
        actor: Who asks, as the audit log names people (``operator:NAME``, ``customer:NAME``).
        scope: Limits the selection to what this user has started, or to this tenant.
        progress: Gets the job's status while it previews the sagas.

    Raises:
        NotRevocable: No committed saga matches.
        CountermandError: No worker of the sagas' application answers.
        ValueError: There is no scope, and a saga that matches has a principal.
    """
    job_id = await start_preview(client, selection, actor=actor, scope=scope)
    return await follow(client, job_id, progress, as_long_as={JobPhase.PREVIEWING})


async def confirm_revoke(
    client: Client, job_id: str, *, actor: str, reason: str, progress: ProgressCallback = lambda _: None
) -> RevocationReport:
    """Revoke those sagas of a preview that can be undone, and wait until that job ends or is stopped.

    A repeated confirmation undoes nothing twice, and continues a job that was stopped.

    Args:
        client: Connected with ``CountermandPlugin``.
        job_id: The ``id`` of the preview.
        actor: Who confirms, as the audit log names people.
        reason: The reason, for the audit log.
        progress: Gets the job's status while it runs.

    Raises:
        NotRevocable: The preview has expired or has nothing to undo, or ``four_eyes`` needs another person.
        CountermandError: No worker answers. The job continues when one does.
    """
    await confirm(client, job_id, JobConfirmation(by=actor, reason=reason))
    return await follow(client, job_id, progress, as_long_as={JobPhase.REVOKING})


async def confirm(client: Client, job_id: str, confirmation: JobConfirmation) -> None:
    """Confirm a preview without waiting for its job. Raises as ``confirm_revoke``."""
    status = await read_status(client, job_id)
    has_ended = status.phase in {JobPhase.DONE, JobPhase.UNCONFIRMED}
    if not has_ended:
        handle = client.get_workflow_handle_for(RevocationJob.run, job_id)
        try:
            await if_found(handle.execute_update(RevocationJob.confirm, confirmation))
        except WorkflowUpdateFailedError as error:
            raise NotRevocable(str(error.cause)) from error

    # The job may have ended before the update reached it, so only its status shows whether it is confirmed.
    status = await read_status(client, job_id)
    if not status.to_undo:
        raise NotRevocable(f"{job_id} has nothing to undo: confirm a preview only if its to_undo is above 0")
    if status.confirmation is None:
        raise NotRevocable(f"{job_id} was discarded, or has expired: make a new preview")

    from countermand.saga.revocation.listing import remember  # noqa: PLC0415 - SQLAlchemy would slow every import

    await remember(client, status)


async def stop_revoke(client: Client, job_id: str) -> None:
    """Let a job start no more revocations, or discard its preview. A job that has ended stays as it is."""
    await if_found(client.get_workflow_handle_for(RevocationJob.run, job_id).signal(RevocationJob.stop))


async def read_status(client: Client, job_id: str) -> RevocationJobStatus:
    """A job's status. Raises ``NotRevocable`` if there is no such job, and ``CountermandError`` without a worker."""
    handle = client.get_workflow_handle_for(RevocationJob.run, job_id)
    deadline = datetime.now(UTC) + _WORKER_WITHIN
    while True:
        run = await if_found(handle.describe()) if job_id.startswith(JOB) else None
        if run is None or run.workflow_type != RevocationJob.__name__:
            raise _no_preview(job_id)
        if run.status is WorkflowExecutionStatus.COMPLETED:
            return await handle.result()
        # The job continues as a new run after each page, so that status is no failure.
        if run.status not in {WorkflowExecutionStatus.RUNNING, WorkflowExecutionStatus.CONTINUED_AS_NEW}:
            await _raise_failure(client, job_id)

        try:
            return await handle.query(RevocationJob.status, rpc_timeout=_QUERY_TIMEOUT)
        except RPCError as error:
            # A permission error is permanent. Any other may be transient, as when a worker is starting.
            if error.status is RPCStatusCode.PERMISSION_DENIED or datetime.now(UTC) > deadline:
                raise CountermandError(
                    f"no worker of {run.task_queue} answers for {job_id}, which continues when one does"
                ) from error
        await asyncio.sleep(_POLL_BACKOFF.longest)


def check_may_control(job: RevocationJobStatus, scope: Scope | UnsetScope) -> None:
    """Raise ``NotRevocable`` for a job outside a scope, in the same words as for one that does not exist.

    Raises:
        ValueError: The job needs a scope, and there is none.
    """
    ownership = Ownership.of(Principal(user=job.owner, tenant=job.selection.tenant))
    if scope is UNSET_SCOPE:
        if not job.is_unscoped:
            raise missing_scope(f"the preview {job.id} was made with one, or has a user's saga")
    elif not ownership.may_control(scope):
        raise _no_preview(job.id)


def _no_preview(job_id: str) -> NotRevocable:
    return NotRevocable(f"there is no preview {job_id!r}: it may have expired")


async def _raise_failure(client: Client, job_id: str) -> None:
    """Raise ``NotRevocable`` with the reason for which a job's workflow has failed, or was terminated."""
    try:
        await client.get_workflow_handle(job_id).result()
    except WorkflowFailureError as error:
        # If an activity has failed the job, the reason is the cause of Temporal's ``ActivityError``.
        cause = error.cause.__cause__ or error.cause
        raise NotRevocable(f"{job_id} has ended ({cause}): a new preview has the sagas that are left") from error


async def follow(
    client: Client, job_id: str, progress: ProgressCallback, *, as_long_as: Collection[JobPhase]
) -> RevocationReport:
    """Wait until a job is in none of the phases ``as_long_as``, and return it with its first sagas."""
    pauses = _POLL_BACKOFF.seconds()
    status = await read_status(client, job_id)
    while status.phase in as_long_as:
        progress(status)
        await asyncio.sleep(next(pauses))
        status = await read_status(client, job_id)

    totals = await with_current_totals(client, status)
    # A saga publishes its state a moment before it seals its record.
    for pause in _POLL_BACKOFF.seconds(total=_SEALED_WITHIN):
        if status.is_working or not totals.uncounted:
            break
        await asyncio.sleep(pause)
        totals = await with_current_totals(client, status)

    sagas: list[RevocationLine] = []
    async with aclosing(revocation_lines(client, status)) as lines:
        async for saga in lines:
            sagas.append(saga)
            if len(sagas) == _SHOWN_SAGAS:
                break
    return RevocationReport(**dict(totals), sagas=tuple(sagas))
