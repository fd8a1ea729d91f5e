"""Previews the steps of a page in groups, because an activity costs Temporal more than most previews cost their tool.

This is only a shortcut. A group gets one attempt, and the job previews each step that it leaves out by itself, with
retries. It never precedes an undo: each saga is previewed again just before it is revoked.
"""

import asyncio
import math
from collections import defaultdict
from collections.abc import Sequence
from datetime import timedelta
from itertools import batched, starmap

from temporalio import workflow
from temporalio.common import RetryPolicy
from temporalio.exceptions import ActivityError

from countermand.saga.model.activity_inputs import PreviewInput, group_preview_name
from countermand.saga.model.changed_values import UndoPreview
from countermand.saga.model.default_timeouts import CALL_TIMEOUT, HEARTBEAT_TIMEOUT, MAX_RATE_WAIT
from countermand.saga.revocation.selection import SelectedSaga, SelectedStep

WORKER_WITHIN = timedelta(seconds=15)

_LARGEST_GROUP = 10
"""So that its previews fit into a payload."""


def preview_input(saga: SelectedSaga, step: SelectedStep) -> PreviewInput:
    """How a step is named to its tool's worker."""
    return PreviewInput(tool=step.tool, saga_id=saga.id, execution=saga.execution, step_no=step.no)


async def preview_in_groups(sagas: Sequence[SelectedSaga], at_once: int) -> dict[PreviewInput, UndoPreview]:
    """Return the previews that groups can give, if there are more sagas than are previewed ``at_once``."""
    if len(sagas) <= at_once or not workflow.patched("previews in groups"):
        return {}
    alike = defaultdict[tuple[str, str], list[PreviewInput]](list)
    for saga in sagas:
        for step in saga.steps:
            if step.undo is not None:
                alike[saga.task_queue, step.tool].append(preview_input(saga, step))

    previews: dict[PreviewInput, UndoPreview] = {}
    slots = asyncio.Semaphore(at_once)

    async def preview(task_queue: str, group: Sequence[PreviewInput]) -> None:
        async with slots:
            previews.update(zip(group, await _run_group(task_queue, group), strict=False))

    size = min(math.ceil(sum(map(len, alike.values())) / at_once), _LARGEST_GROUP)
    groups = [(queue, group) for (queue, _), steps in alike.items() for group in batched(steps, size, strict=False)]
    await asyncio.gather(*starmap(preview, groups))
    return previews


async def _run_group(task_queue: str, group: Sequence[PreviewInput]) -> list[UndoPreview]:
    try:
        return await workflow.execute_activity(
            group_preview_name(group[0].tool),
            group,
            result_type=list[UndoPreview],
            task_queue=task_queue,
            schedule_to_start_timeout=WORKER_WITHIN,
            start_to_close_timeout=(CALL_TIMEOUT + MAX_RATE_WAIT) * len(group),
            heartbeat_timeout=HEARTBEAT_TIMEOUT,
            retry_policy=RetryPolicy(maximum_attempts=1),
        )
    except ActivityError:
        if workflow.cancellation_reason() is not None:
            raise
        # Its worker is missing or has died, lacks the tool, or is of an earlier release.
        return []
