"""A fixed plan's first attempts as local activities, which run within one workflow task, without a round trip each.

Temporal records a local call only when its workflow task completes. A task that is lost (its worker was killed, or an
event arrived as it completed the workflow) is run again, and may have made calls of which nothing is known. So:

- A call with an effect is local only if a reader of the history can derive it from the plan (``plan.py``).
- It is local only in a task that is certainly run for the first time. ``OwnEvents`` proves that by counting.
- Anything but a result or a refusal is followed by a regular activity, which knows that it is not the first attempt.
"""

from collections.abc import Generator
from contextlib import contextmanager
from datetime import timedelta

from temporalio import workflow
from temporalio.common import RetryPolicy
from temporalio.exceptions import ActivityError, ApplicationError, FailureError

from countermand.saga.execution.step import Step
from countermand.saga.history.unrecorded import STEP
from countermand.saga.model.activity_inputs import (
    REFUSED,
    LocalOutput,
    StepInput,
)
from countermand.saga.model.plan import PLANNED_SAGA
from countermand.saga.model.recorded_answers import recorded_answer
from countermand.saga.model.reports import CauseKind
from countermand.saga.model.sizes import IN_FLIGHT_BYTES, json_bytes
from countermand.saga.model.types import Effect, Outcome, SagaOptions

LOCAL_TIMEOUT = timedelta(seconds=1)
"""The time limit of a local call, which the call enforces itself, at half its start-to-close.

A slower call is made again by a regular activity, which probes first.
"""

LOCAL_SECONDS = 1.0
"""How long local calls may take together before a regular one: a cancel is delivered only when their task is over."""

_ONCE = RetryPolicy(maximum_attempts=1)
_WAIT = workflow.ActivityCancellationType.WAIT_CANCELLATION_COMPLETED

_TASK_EVENTS = 3
"""A workflow task is scheduled, started and completed; the first one follows the event that started the workflow."""

_REGULAR_EVENTS = 3
"""A regular activity is scheduled, started and closed."""


class OwnEvents:
    """Counts the events that a saga's steps add to its history.

    A task that was lost adds events too. So if the history is exactly as long as counted, no task was lost, and the
    current one is run for the first time. Events that are not counted here (a signal, a probe) have the same effect as
    a lost task: the saga makes no more local calls with effects, which is safe.
    """

    def __init__(self) -> None:
        self._events: dict[int, int] = {}
        self._tasks: set[int] = set()

    def add(self, events: int, *, task: int) -> None:
        """Count events that follow from the commands of a task, which is named by its history length."""
        self._events[task] = self._events.get(task, 0) + events
        self._tasks |= {task, _current_task()}

    def explain_history(self) -> bool:
        """Whether the history has no other events."""
        task = _current_task()
        self._tasks.add(task)
        return task == _TASK_EVENTS * len(self._tasks) + sum(n for at, n in self._events.items() if at < task)


def _current_task() -> int:
    """The length of the history when the current workflow task started, which identifies the task."""
    return workflow.info().get_current_history_length()


class LocalCalls:
    """The local calls of one saga.

    If a local call takes long, the worker starts another workflow task meanwhile, and a replay runs both as one. So no
    decision may depend on where a task ends, or on the workflow's clock, unless ``recorded_answer`` keeps it.
    """

    def __init__(self, options: SagaOptions) -> None:
        planned = workflow.info().workflow_type == PLANNED_SAGA
        self._enabled = planned and options.fast_path and options.max_attempts > 1
        self._events = OwnEvents()
        self._lost_task = False
        self._reserved: dict[Step, int] = {}
        self._seconds, self._bytes = 0.0, 0

    def count_event(self) -> None:
        """Count one event that the current workflow task adds to the history."""
        self._events.add(1, task=_current_task())

    @contextmanager
    def regular_call(self) -> Generator[None]:
        """Count the events of a regular activity that succeeds; the history then has all earlier local calls."""
        task = _current_task()
        yield
        self._events.add(_REGULAR_EVENTS, task=task)
        self._seconds, self._bytes = 0.0, 0

    def may_have_lost_task(self, point: str) -> bool:
        """Whether a workflow task may have been lost, in which a worker made calls of which the history has nothing.

        Args:
            point: Where in the workflow's code this is asked; unique in it.
        """
        if self._enabled and not self._lost_task:
            self._lost_task = recorded_answer(f"lost task: {point}", answer=not self._events.explain_history())
        return self._lost_task

    async def forward(self, step: Step) -> bool:
        """Make the first attempt of a call, if it may be local; whether that determined the step's outcome."""
        if not (self._enabled and step.derivable and step.tool.runs_locally) or step.stray_attempt:
            return False
        if step.tool.effect is not Effect.READ and self.may_have_lost_task(f"step {step.no}"):
            # The current task may be run again, after a worker that was lost or only slow made this call.
            step.stray_attempt = True
            return False
        size = json_bytes(step.args) + step.tool.max_bytes
        if not self._has_room(size):
            return False
        self._reserved[step] = size
        try:
            output: LocalOutput = await workflow.execute_local_activity(
                step.tool.name,
                StepInput(call=step.call, args=step.args),
                result_type=LocalOutput,
                activity_id=f"{STEP}{step.no}",
                summary=step.summary,
                start_to_close_timeout=2 * min(LOCAL_TIMEOUT, step.tool.policy.start_to_close),
                retry_policy=_ONCE,
                cancellation_type=_WAIT,
            )
        except FailureError as error:
            return _is_final(step, error)
        finally:
            del self._reserved[step]
            self.count_event()
        self._seconds += output.seconds
        self._bytes += len(output.model_dump_json())
        step.result, step.outcome, step.result_task = output.result, Outcome.DONE, _current_task()
        return True

    def _has_room(self, size: int) -> bool:
        """Whether local calls since the last regular one leave time for another, and room for its result."""
        return self._seconds < LOCAL_SECONDS and self._bytes + sum(self._reserved.values()) + size <= IN_FLIGHT_BYTES


def _is_final(step: Step, error: FailureError) -> bool:
    """Whether a failed local attempt determines the step's outcome; if not, record what the next attempt must know."""
    # A replay raises the cause itself, and its text may differ: only its type may have consequences.
    reason = error.cause if isinstance(error, ActivityError) else error
    reads = step.tool.effect is Effect.READ
    if step.stopped:
        step.fail(Outcome.REFUSED if reads else Outcome.UNKNOWN, CauseKind.CANCELLED, "cancelled while it ran")
        return True
    if isinstance(reason, ApplicationError) and reason.type == REFUSED:
        step.fail(Outcome.REFUSED, CauseKind.REFUSED, reason.message)
        return True
    step.stray_attempt = not reads
    return False
