"""The faults of ``prove_rollback``, injected into a worker's activities."""

import asyncio
from enum import StrEnum

from temporalio import activity
from temporalio.common import RawValue
from temporalio.exceptions import ApplicationError, ApplicationErrorCategory
from temporalio.worker import ActivityInboundInterceptor, ExecuteActivityInput, Interceptor
from typing_extensions import override

from countermand.agents.calls.handoff import Handoff
from countermand.saga.model.activity_inputs import STEP, STEP_ID, UNAVAILABLE, StepInput, probe_name
from countermand.saga.model.serving import served_tools
from countermand.saga.model.types import Frozen


class Moment(StrEnum):
    """The fault injected at a step, and when.

    Attributes:
        BEFORE: The call fails before it takes effect.
        AFTER: The call takes effect, but its response is lost.
        CANCEL: The saga is cancelled after the call.
        KILL: The call's undo is interrupted.

    Example::

        await prove_rollback(sagas, run, snapshot=airline.bookings, moments=[Moment.CANCEL, Moment.KILL])
    """

    BEFORE = "failed before its effect"
    AFTER = "failed after its effect"
    CANCEL = "the saga is cancelled after its effect"
    KILL = "the worker is killed in its undo"


class FaultPoint(Frozen):
    """A step and the fault injected there.

    Attributes:
        step_no: The step's number, from 1.
        tool: The tool's name.
        moment: The fault.

    Example::

        points = await prove_rollback(sagas, run, snapshot=airline.bookings)
        assert {point.tool for point in points} == {"book_flight", "book_hotel"}
    """

    step_no: int
    tool: str
    moment: Moment


class FaultInjector(Interceptor):
    """Injects a fault into one step. Unless its worker is ``replaceable``, a kill only loses the undo's result."""

    def __init__(self, *, replaceable: bool, handoffs: dict[str, Handoff]) -> None:
        self.replaceable, self.handoffs = replaceable, handoffs
        self.arm(None)

    def arm(self, point: FaultPoint | None) -> None:
        """Prepare for a run with this fault, or without one."""
        self.point, self.reached, self.killed = point, False, asyncio.Event()
        self.sagas: set[str] = set()

    @override
    def intercept_activity(self, next: ActivityInboundInterceptor) -> ActivityInboundInterceptor:
        return _FaultInbound(next, self)


class _FaultInbound(ActivityInboundInterceptor):
    def __init__(self, inner: ActivityInboundInterceptor, injector: FaultInjector) -> None:
        super().__init__(inner)
        self._injector = injector

    @override
    async def execute_activity(self, input: ExecuteActivityInput) -> object:
        point, info = self._injector.point, activity.info()
        if (step := STEP_ID.match(info.activity_id)) and not step["undo"]:
            self._injector.sagas.add(info.workflow_id or "")
        if point is None:
            return await super().execute_activity(input)
        if info.activity_id == f"{STEP}{point.step_no}":
            return await self._forward(input, point)
        if point.moment is Moment.AFTER and _is_probe_of(point, input):
            # If the probe found the call, the step would succeed and nothing would be rolled back.
            raise _unavailable()
        done = await super().execute_activity(input)
        is_killed = point.moment is Moment.KILL and info.activity_id == f"{STEP}{point.step_no}:undo"
        if is_killed and not self._injector.killed.is_set():
            self._injector.killed.set()
            if self._injector.replaceable:
                # Wait until the worker is gone, so that the result is never reported.
                await asyncio.Event().wait()
            raise _unavailable(final=False)
        return done

    async def _forward(self, call: ExecuteActivityInput, point: FaultPoint) -> object:
        # A call that is refused is not reached by a fault after its effect.
        done = None if point.moment is Moment.BEFORE else await super().execute_activity(call)
        self._injector.reached = True
        if point.moment in {Moment.BEFORE, Moment.AFTER}:
            # An application hands in a result that only Temporal has missed. A lost response never reaches it.
            for handoff in self._injector.handoffs.values():
                if handoff.only_evidence and handoff.only_evidence.call.step_no == point.step_no:
                    handoff.only_evidence = None
            raise _unavailable()
        saga = activity.client().get_workflow_handle(activity.info().workflow_id or "")
        await saga.cancel(reason="injected by prove_rollback")
        return done


def _is_probe_of(point: FaultPoint, call: ExecuteActivityInput) -> bool:
    """Whether an activity is the probe of the fault point's step."""
    tool = served_tools().find(point.tool)
    if tool is None or activity.info().activity_type != probe_name(tool):
        return False
    match call.args[0]:
        case [RawValue(payload)]:  # an application's activities are dynamic
            return activity.payload_converter().from_payload(payload, StepInput).call.step_no == point.step_no
        case given:
            return isinstance(given, StepInput) and given.call.step_no == point.step_no


def _unavailable(*, final: bool = True) -> ApplicationError:
    return ApplicationError(
        "injected by prove_rollback", type=UNAVAILABLE, non_retryable=final, category=ApplicationErrorCategory.BENIGN
    )
