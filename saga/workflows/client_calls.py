"""What a client-driven saga knows of each call of its client.

A client may send one call several times: after an approval, after a crash, or because LangGraph runs a node again. Each
request has a new id, and the call keeps its identity::

    request 1, identity A    answered: "it waits for an approval"
    request 2, identity A    becomes step 1, and is answered with its result
    request 3, identity A    gets that result again, and nothing is called
"""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta
from typing import NamedTuple

from temporalio import workflow

from countermand.saga.execution.step import SagaStep
from countermand.saga.model.activity_inputs import STEP
from countermand.saga.model.pending import Queued
from countermand.saga.model.types import CallOutcome, JsonObject
from countermand.saga.policy.approvals import ClosedApproval
from countermand.saga.policy.calls import ApprovalOutcome, ValidatedCall
from countermand.saga.workflows.messages import SagaReply


class OpenApproval(NamedTuple):
    """A request for approval: its id, the call as a person sees it, and the task that waits for their decision."""

    id: str
    call: ValidatedCall
    decision: asyncio.Task[ClosedApproval]


@dataclass
class PendingCallRequest:
    """A request that was answered only with "pending", and is still being served.

    Attributes:
        request_id: The request.
        reply: Its final reply.
        behind: Another call's pending step, if that is what the request waits for.
    """

    request_id: str
    reply: asyncio.Task[SagaReply]
    behind: SagaStep | None = None


@dataclass
class ClientCallState:
    """One call, over all requests with its identity.

    Attributes:
        identity: Chosen by the client, from the call's position in its run.
        step: Its latest step. A call that was refused gets another one when it is sent again.
        running: The task that makes that step.
        unanswered: Its request that waits for a pending step.
        approval: Its open request for approval, or one whose decision it has yet to use.
        last_approval: The latest of its requests for approval, also after that was closed.
        rejection: A person's refusal, which also answers every later request.
    """

    identity: str
    step: SagaStep | None = None
    running: asyncio.Task[JsonObject | None] | None = None
    unanswered: PendingCallRequest | None = None
    approval: OpenApproval | None = None
    last_approval: OpenApproval | None = None
    rejection: ApprovalOutcome | None = None

    @property
    def result(self) -> JsonObject | None:
        """What a repeat of the call gets; None unless the call is done or queued."""
        if self.step is None:
            return None
        return result_of(self.step)

    @property
    def is_repeated(self) -> bool:
        """Whether the call's result is that of an earlier call, by ``once_per``."""
        return self.step is not None and self.step.once_per.is_duplicate

    @property
    def was_undone(self) -> bool:
        """Whether an undo has removed an effect of the call. As in a report, a mere precaution does not count."""
        return self.step is not None and self.step.report().was_undone

    @property
    def runs_in_client(self) -> bool:
        """Whether the call's step is under way, and may need its client to run the tool's code."""
        step = self.step
        if step is None or step.call.queue is None:
            return False
        # The code of a pending call has returned already, so that step no longer needs the process.
        return step.outcome is None and step.polling is None and not step.scheduling.cancelled_by_client

    @property
    def outlives_sender(self) -> bool:
        """Whether the call's step is under way without the process that has sent the call."""
        step = self.step
        if step is None:
            return False
        # A step without a ``queue`` is not bound to its sender. Nor is one in the outbox, but that has not started.
        runs_on_worker = step.call.queue is None and step.outcome is None and not step.tool.outbox
        return step.client.orphaned or runs_on_worker


class ClientCallTable:
    """The calls of a saga, and which of them are being served.

    Attributes:
        steps: The step of each request, by the request's id.
        cancelled: The ids of the requests that the client has cancelled.
    """

    def __init__(self) -> None:
        self.steps: dict[str, SagaStep] = {}
        self.cancelled: set[str] = set()
        self._calls: dict[str, ClientCallState] = {}
        # The identities of the calls that are being served.
        self._in_flight: set[str] = set()
        # The requests of the clients that were replaced.
        self._former: set[str] = set()

    def named(self, identity: str) -> ClientCallState:
        """The call with this identity; a new one if no request has had it yet."""
        return self._calls.setdefault(identity, ClientCallState(identity))

    def find(self, identity: str) -> ClientCallState | None:
        """The call with this identity, for a query, which must change nothing."""
        return self._calls.get(identity)

    def done(self) -> tuple[str, ...]:
        """The identities of the calls that a client has to account for: they have their effect, or may at any time."""
        return tuple(call.identity for call in self._calls.values() if call.result is not None or call.outlives_sender)

    def is_in_flight(self, call: ClientCallState) -> bool:
        """Whether a request of a call is being served."""
        return call.identity in self._in_flight

    @asynccontextmanager
    async def turn_of(self, call: ClientCallState) -> AsyncGenerator[None]:
        """Wait until no other request of a call is being served, and mark the call as in flight for the body."""
        # Several requests may wake at once, and the first of them makes the others wait again.
        while self.is_in_flight(call):
            await workflow.wait_condition(lambda: not self.is_in_flight(call))
        self._in_flight.add(call.identity)
        try:
            yield
        finally:
            self._in_flight.remove(call.identity)

    def cancel(self, request_id: str) -> None:
        """Stop the step of a request and undo it, unless it is irreversible. The saga stays open."""
        # A client that was only stalled cancels its calls when it wakes up. They are its successor's by now.
        if request_id in self._former and workflow.patched("a replaced client cancels nothing"):
            return
        self.cancelled.add(request_id)
        step = self.steps.get(request_id)
        # A step that still waits for its launch needs no cancel: the guard finds its request in ``cancelled``.
        if step is None or step.scheduling.task is None or step.irreversible:
            return
        # A later client may have taken the step over, or is about to.
        if step.call.request == request_id and not step.client.orphaned:
            step.isolate_failure()
            step.scheduling.cancel_for_client()

    def orphan_running_steps(self) -> None:
        """Record that the client is gone. The steps that were running in its process wait for another client."""
        for step in self._running_in_client():
            step.client.orphan()
            step.client.await_resume(None)

    def forget_requests(self) -> None:
        """Record that the senders of all requests so far were replaced."""
        self._former.update(self.steps)

    def repeatable_attempts(self) -> tuple[str, ...]:
        """The ids of the activities that are under way in the client, and whose calls are safe to send again."""
        steps = [step for step in self._running_in_client() if step.tool.repeatable]
        return tuple(f"{STEP}{step.no}" for step in steps if step.forward.activity and not step.forward.activity.done())

    def record_pause(self, resume_within: timedelta) -> None:
        """Record how long the steps that need the client's process wait for its run to be resumed."""
        for step in self._running_in_client():
            step.client.await_resume(resume_within)

    def record_client_left(self) -> None:
        """Record that the client's run has ended, so that it runs no further attempt."""
        for step in self._running_in_client():
            step.client.end_run()

    def awaits_attempt(self) -> bool:
        """Whether a request waits for a call that has made an attempt, and is neither pending nor orphaned."""
        waiting = [call.step for call in self._calls.values() if call.step and self.is_in_flight(call)]
        return any(step.forward.activity and not (step.polling or step.client.orphaned) for step in waiting)

    def has_lost_client(self) -> bool:
        """Whether the process of a running step has stopped taking its activities, and has no successor yet."""
        of_holder = [step for step in self._running_in_client() if step.call.request not in self._former]
        return any(step.client.is_unreachable for step in of_holder)

    def _running_in_client(self) -> list[SagaStep]:
        return [call.step for call in self._calls.values() if call.step is not None and call.runs_in_client]


def result_of(step: SagaStep) -> JsonObject | None:
    """What a client gets for a step; None unless the step is done or queued."""
    is_queued = step.scheduling.queued and step.outcome is None
    is_done = step.outcome is CallOutcome.DONE
    if step.tool.outbox and (is_queued or is_done):
        # The commit may have made the call since. A repeat still gets the answer that the first request got.
        return Queued().model_dump()
    return step.record.result if is_done else None
