"""``ApplicationSaga``: the transaction of an application that makes its calls itself, and can pause and resume."""

import asyncio
from dataclasses import dataclass, replace
from datetime import timedelta

from pydantic import Field
from temporalio import workflow
from typing_extensions import override

from countermand.saga.driven.described import AnyObject, DescribedTool
from countermand.saga.driven.messages import CallRequest, ClientNumber, Ended, OpenTransaction, Reply
from countermand.saga.driven.workflow import DrivenSaga, result_of
from countermand.saga.execution.step import Step
from countermand.saga.model.errors import SagaFailed, ToolRefused
from countermand.saga.model.reports import Cause, CauseKind, PendingStep
from countermand.saga.model.types import (
    Frozen,
    JsonObject,
    Outcome,
    Principal,
    RecordedContext,
    StepContext,
)
from countermand.saga.model.wording import as_time
from countermand.saga.policy.approvals import ClosedApproval
from countermand.saga.policy.calls import Admitted, Call, Consent
from countermand.saga.policy.session import SessionState

UNDECLARED = "undeclared"
"""A note that the saga reads itself: the names of the tools that its client has run outside it."""

RISK = "risk"
"""The other such note: why no other client could continue from this one's checkpoint, if that is so."""


class CallDetails(Frozen):
    """The ``details`` of a call.

    Attributes:
        identity: A call with the identity of one that is done gets its result; after a refusal, it is made again.
        queue: The task queue of the calling process.
        environment: That of the calling process, if other processes have to share it.
        notes: Changes to what the client keeps here for the process that resumes it.
        seen: What the client has read since its last call.
        reason: Why its user has refused the call.
        ask: A rule of the client's own by which the call needs an approval.
    """

    identity: str
    tool: DescribedTool
    queue: str
    environment: tuple[tuple[str, str], ...] = ()
    notes: JsonObject = Field(default={})
    seen: SessionState = SessionState()
    reason: str = ""
    ask: str | None = None
    context: RecordedContext = ()


class Pause(Frozen):
    """Changes to the client's notes. With a ``deadline``, the transaction waits that long to be resumed.

    ``for_message``: its run has ended, and the next one may continue it.
    """

    notes: JsonObject
    seen: SessionState
    deadline: timedelta | None = None
    for_message: bool = False
    client: ClientNumber = 0


class Progress(Frozen):
    """What a client needs to continue: its notes, and the identities of the calls that are done."""

    notes: JsonObject = Field(default={})
    done: tuple[str, ...] = ()
    principal: Principal = Principal()
    ended: Ended | None = None
    paused: bool = False
    awaits_message: bool = False


@dataclass
class _Unanswered:
    """A request whose client has learned only that it is pending, or that it waits ``behind`` a step that is."""

    id: str
    reply: asyncio.Task[Reply]
    behind: Step | None = None


@workflow.defn(name="ApplicationSaga")
class ApplicationSaga(DrivenSaga):
    """A call that needs an approval is answered at once, and becomes a step when it is sent again after the decision.

    A step that waited here would hold up its siblings, and could start when no process is there to make the call.
    A call that is pending is answered at once too, and gets its result when it is sent again.
    """

    @workflow.init
    def __init__(self, start: OpenTransaction) -> None:
        super().__init__(start)
        self._notes: JsonObject = {}
        self._identities: dict[str, Step] = {}
        self._in_flight: dict[str, asyncio.Task[JsonObject | None]] = {}
        self._questions: dict[str, tuple[str, Call, asyncio.Task[ClosedApproval]]] = {}
        self._asked = 0
        self._paused = self._awaits_message = False
        self._unanswered: dict[str, _Unanswered] = {}

    @workflow.run
    async def run(self, _start: OpenTransaction) -> Ended:
        """Run the transaction to its end."""
        return await self._keep_open()

    @override
    async def _answer(self, request: CallRequest) -> Reply:
        reply = await self._reply_unless_pending(request, str(request.details["identity"]))
        if question := self._questions.get(str(request.details["identity"])):
            await asyncio.sleep(0)  # lets a new question's task register it
            pending = (approval for approval in self._guard.approvals.pending if approval.id == question[0])
            return reply.model_copy(update={"approval": next(pending, None)})
        step = self._identities.get(str(request.details["identity"]))
        return (
            reply.model_copy(update={"repeated": True})
            if step and step.repeated and reply.result is not None
            else reply
        )

    @workflow.signal(name="countermand.pause")
    def pause(self, pause: Pause) -> None:
        """Keep the client's notes, and wait for it longer than its lease."""
        if pause.client != self._client:
            return
        self._learn(pause.notes, pause.seen)
        self._lease = pause.deadline or self._lease
        self._paused, self._awaits_message = pause.deadline is not None, pause.for_message
        self.renew()

    @workflow.update(name="countermand.resume")
    async def resume(self) -> Progress:
        """Hand the transaction to a client, once the calls of the previous one have their outcomes."""
        self._lease, self._paused = self._start.lease, False
        self.renew()
        await workflow.wait_condition(lambda: not self._requests_running or bool(self._saga.pending))
        if self._is_over():
            await asyncio.shield(self._ended)
        progress, self._awaits_message = self.progress(), False
        return progress

    @workflow.query(name="countermand.progress")
    def progress(self) -> Progress:
        """What ``resume`` returns, also after the end."""
        # An orphan may have its effect at any time, so the client has to account for it.
        steps = self._identities.items()
        done = tuple(identity for identity, step in steps if step.orphaned or result_of(step) is not None)
        ended = self._ended.result() if self._ended.done() else None
        return Progress(
            notes=self._notes,
            done=done,
            principal=self._start.principal,
            ended=ended,
            paused=self._paused and not self._is_over(),
            awaits_message=self._awaits_message and not self._is_over(),
        )

    @workflow.query(name="countermand.result")
    def result(self, identity: str) -> Reply:
        """The result of a call that is done."""
        step = self._identities[identity]
        return Reply(result=result_of(step), repeated=step.repeated)

    @override
    async def _wait_for_end(self) -> None:
        await super()._wait_for_end()
        if self._gone and self._awaits_message:
            raise SagaFailed(Cause(kind=CauseKind.EXPIRED, message=f"no reply came by {as_time(workflow.now())}"))

    def _replace_client(self) -> int:
        """Take requests only from a new client, and return its number. The calls of the last one are now orphans."""
        self._client += 1
        for step in self._identities.values():
            step.orphaned = step.outcome is None and step.call.queue is not None and step.wait is None
        return self._client

    def _learn(self, notes: JsonObject, seen: SessionState) -> None:
        self._notes |= notes
        self._guard.seen = self._guard.seen.merged(seen)
        self._guard.spending.earlier = self._guard.seen.spent
        if isinstance(undeclared := notes.get(UNDECLARED), list):
            self._saga.note_undeclared(tuple(map(str, undeclared)))

    async def _reply_unless_pending(self, request: CallRequest, identity: str) -> Reply:
        earlier = self._unanswered.get(identity)
        sent = earlier or _Unanswered(request.id, asyncio.create_task(super()._answer(request)))
        if earlier and (step := sent.behind or self._steps.get(sent.id)) and step.wait:
            # Its user has probably acted just now.
            step.wait.hinted = True
        while not sent.reply.done():
            await workflow.wait_condition(lambda: sent.reply.done() or self._awaited_by(sent) is not None)
            if not sent.reply.done() and (pending := self._awaited_by(sent)):
                self._unanswered[identity] = sent
                if pending.step_no != self._steps[sent.id].no:
                    # No process would be there to make the call when its turn comes.
                    sent.behind = self._saga.steps[pending.step_no - 1]
                    self.cancel_call(sent.id)
                return Reply(pending=pending)
        self._unanswered.pop(identity, None)
        reply = sent.reply.result()
        # A call that waited for a lock was stopped at once, so the step before it may still be pending.
        its_turn = sent.behind is not None and sent.behind.outcome in {None, Outcome.DONE}
        if earlier and (its_turn or reply.result is not None or self._is_over()):
            return await self._reply_unless_pending(request, identity)
        return reply

    def _awaited_by(self, sent: _Unanswered) -> PendingStep | None:
        if (step := self._steps.get(sent.id)) is None or self._is_over():
            return None
        held_up = (step.is_waiting and bool(step.irreversible or step.tool.paid_by)) or step.locking
        waits = [other.wait for other in (self._saga.steps if held_up else [step]) if other.wait]
        return next((wait.pending for wait in waits if wait.listening and not wait.hinted), None)

    @override
    async def _run(self, request: CallRequest) -> JsonObject | None:
        details = CallDetails.model_validate(request.details)
        self._learn(details.notes, details.seen)
        earlier = self._identities.get(details.identity)
        if earlier is not None and earlier.orphaned:
            earlier.adopt(queue=details.queue, request=request.id)
            if earlier.tool.repeatable and details.identity in self._in_flight:
                self._steps[request.id] = earlier
                return await asyncio.shield(self._in_flight[details.identity])
        while details.identity in self._in_flight:
            await workflow.wait_condition(lambda: details.identity not in self._in_flight)
        earlier = self._identities.get(details.identity)
        if earlier is not None and (result := result_of(earlier)) is not None:
            return result
        call = self._in_flight[details.identity] = asyncio.create_task(super()._run(request))
        try:
            return await call
        finally:
            del self._in_flight[details.identity]

    @override
    async def _admit(self, request: CallRequest) -> Admitted:
        details = CallDetails.model_validate(request.details)
        call = await self._guard.prepare(details.tool.as_tool(), AnyObject(request.args), self._caller)
        if request.client != self._client:
            raise ToolRefused("not run, because its worker was lost")
        rule = self._guard.judge(call)
        rule = (None if call.repeated else details.ask) or rule or ("user" if request.approved is False else None)
        consent = self._consent(request, details, call)
        # Without a known user, the guard refuses a call that needs four eyes.
        if rule and consent is None and (self._start.principal.user or not self._start.policy.four_eyes):
            if details.identity not in self._questions:
                self._ask(details.identity, call, rule)
            raise ToolRefused("it waits for an approval")
        self._questions.pop(details.identity, None)
        admitted = self._guard.admit(call, ask=rule, consent=consent)
        step = self._steps[request.id] = self._identities[details.identity] = admitted.step
        # Another process may commit, so any can make a queued call.
        caller = {} if step.tool.outbox else {"queue": details.queue, "environment": details.environment}
        step.call = step.call.model_copy(update={"request": request.id, "context": details.context, **caller})
        step.lease, step.adoptable = self._start.lease, bool(self._client)
        return admitted

    def _consent(self, request: CallRequest, details: CallDetails, call: Call) -> Consent | None:
        """The decision about a call. Any refusal stands; an approval covers only the arguments and price it showed."""
        if request.approved is False:
            return Consent("refused", by="user", reason=details.reason)
        if question := self._questions.get(details.identity):
            _, asked, answer = question
            unchanged = replace(call, tool=asked.tool) == asked
            if answer.done() and (unchanged or answer.result().consent.answer != "granted"):
                return answer.result().consent
            if not unchanged:
                del self._questions[details.identity]
                if call.args == asked.args:
                    return None
        return Consent("granted", by="user") if request.approved and not self._start.policy.four_eyes else None

    def _ask(self, identity: str, call: Call, rule: str) -> None:
        self._asked += 1
        approval_id, policy, principal = f"{self._saga.id}:a{self._asked}", self._start.policy, self._start.principal
        context = StepContext(
            saga_id=self._saga.id,
            step_no=len(self._saga.steps) + 1,
            key=approval_id,
            principal=principal,
            agent=call.caller.agent,
            rule=rule,
        )
        answer = self._guard.approvals.request(
            Step(call.tool, context, call.args),
            approval_id=approval_id,
            cost=call.price,
            origins=self._guard.seen.untrusted_values(call.tool, call.args),
            expires_in=policy.approval_within,
            requester=principal.user if policy.four_eyes else None,
            stopped=lambda: self._is_over() or approval_id not in self._questions.get(identity, ()),
        )
        self._questions[identity] = (approval_id, call, asyncio.create_task(answer))
