"""The workflows and activities that a worker needs for sagas, their recovery and their revocation."""

from countermand.saga.execution.activities import activities_of
from countermand.saga.execution.activity_context import Activity
from countermand.saga.execution.handing_over import find_later_segments
from countermand.saga.execution.resets import newest_run, steps_of_all_runs
from countermand.saga.history.temporal_queries import StoredData
from countermand.saga.idempotency.once_per import ActionFinder
from countermand.saga.locks.activities import release_locks, request_locks
from countermand.saga.model.toolset import Toolset
from countermand.saga.notifications import Notifier
from countermand.saga.pipeline.pipeline import AttemptPipeline
from countermand.saga.records.sealing import AuditWriter
from countermand.saga.recovery.completion_delivery import deliver_completion
from countermand.saga.recovery.janitor import sweep_activity
from countermand.saga.recovery.late_results import hold_late_result, reopen_later
from countermand.saga.recovery.retry_activity import RetryActivity
from countermand.saga.recovery.settle import SettleSaga
from countermand.saga.revocation.job import (
    RevocationJob,
    count_own_workers,
    read_preview,
    revoke_chosen,
)
from countermand.saga.revocation.selection import choose_sagas
from countermand.saga.workflows.application_saga import ApplicationSaga
from countermand.saga.workflows.lease import hold_lease
from countermand.saga.workflows.retries import find_earlier_saga

WORKFLOWS = (ApplicationSaga, StoredData, RevocationJob, SettleSaga, RetryActivity)


def activities(
    tools: Toolset, pipeline: AttemptPipeline, audit: AuditWriter | None, notifier: Notifier | None
) -> list[Activity]:
    """Those of the tools, and of the engine."""
    return [
        # Open sagas may know a renamed tool by its former name, so that name is served too.
        *activities_of(tools.with_former_names, pipeline).values(),
        sweep_activity,
        choose_sagas,
        read_preview,
        count_own_workers,
        revoke_chosen,
        steps_of_all_runs,
        newest_run,
        find_later_segments,
        find_earlier_saga,
        ActionFinder(pipeline).find,
        hold_lease,
        request_locks,
        release_locks,
        hold_late_result,
        reopen_later,
        deliver_completion,
        *([audit.append] if audit else []),
        *([notifier.send] if notifier else []),
    ]
