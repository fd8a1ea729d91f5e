"""``RemoteSaga``: the requests to one ``ApplicationSaga``, and its lease. Its coroutines run on the engine's loop."""

import asyncio
import hashlib
import json
import logging
import time
import uuid
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Mapping
from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from typing import TypeVar

from langchain_core.messages import AIMessage
from pydantic import TypeAdapter
from temporalio.client import WorkflowFailureError, WorkflowQueryFailedError
from temporalio.exceptions import TemporalError, WorkflowAlreadyStartedError
from temporalio.service import RPCError

from countermand.agents.calls.admission import Place
from countermand.agents.calls.engine import Engine, Handoff
from countermand.agents.models.prices import usage_of
from countermand.saga.driven.client import DrivenTransaction
from countermand.saga.driven.messages import (
    CallRequest,
    Decision,
    Ended,
    EndRequest,
    ModelRequest,
    OpenTransaction,
    Pause,
    Progress,
    RefusedCall,
    Reply,
)
from countermand.saga.driven.workflow import ApplicationSaga
from countermand.saga.execution.attempts import LateResult, report_late
from countermand.saga.execution.residuals import FINISHED
from countermand.saga.history.requests import if_found
from countermand.saga.history.restored import STOPPED, was_held
from countermand.saga.history.runs import APPLICATION_SAGA
from countermand.saga.model.errors import CountermandError, TemporalUnreachable
from countermand.saga.model.ids import RECOVER, RESIDUALS, REVOKE
from countermand.saga.model.reports import LASTING, Cause, CauseKind, PendingStep, ResidualStatus, SagaReport, SagaState
from countermand.saga.model.types import JsonObject
from countermand.saga.policy.limits import SessionState
from countermand.saga.recovery.recover import recover
from countermand.saga.recovery.residuals import settled_or_watching

_Unsent = tuple[Decision, JsonObject | None, str]
"""A decision, the usage that its answer reports, and the ``provider:model`` by which that is priced."""

_UNSENT = TypeAdapter(list[_Unsent])

T = TypeVar("T")

_CHECK_EVERY, _SILENT_CHECKS = 10.0, 2
"""Seconds between checks that a saga still answers, and how many may fail. Temporal itself would wait forever."""

_SUSPECT_AFTER = 2.0
"""Seconds after which an earlier saga that does not answer may be on a task queue that has no worker any more."""

_APPROVAL_POLL = 0.5
_ASK_WITHIN = timedelta(seconds=5)


def fast_digest(value: object, default: Callable[[object], object] = str) -> str:
    """Hash whatever a model returns. For ordinary data this equals the audit log's ``digest``, but is much faster.

    ``default`` converts the parts that are not JSON.
    """
    try:
        text = json.dumps(value, ensure_ascii=False, separators=(",", ":"), sort_keys=True, default=default)
    except (TypeError, ValueError, RecursionError) as error:
        text = type(error).__name__
    return "sha256:" + hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()


class Decisions:
    """The model calls and refusals that a saga has not heard of. They go with the next request, to save a round trip.

    Each request carries all that are not acknowledged yet, so that no parallel call reaches the saga before the model
    call that chose it.

    Attributes:
        announce_step: Whether a model has asked for an effect.
    """

    def __init__(self, engine: Engine) -> None:
        self.announce_step = False
        self._engine = engine
        self._unsent: dict[str, _Unsent] = {}
        self._pricing = asyncio.Lock()

    def add(self, decision: Decision, usage: JsonObject | None, model: str) -> None:
        """Keep a decision, from any thread. Its usage is priced only if it is sent, by ``provider:model``."""
        self._unsent[decision.id] = decision, usage, model

    def add_refusal(self, tool: str, args: object, rule: str) -> None:
        """Keep a call that this process has refused by a rule, from any thread."""
        refusal = RefusedCall(id=uuid.uuid4().hex, tool=tool, args=fast_digest(args), rule=rule)
        self._unsent[refusal.id] = refusal, None, ""

    def dump(self) -> str:
        """Serialize the unsent decisions for a checkpoint."""
        return _UNSENT.dump_json([*self._unsent.copy().values()]).decode()

    def restore(self, dumped: str) -> None:
        """Add the decisions that a lost run has dumped. The saga ignores those that it already has."""
        for unsent in _UNSENT.validate_json(dumped):
            self.add(*unsent)

    @asynccontextmanager
    async def sending(self) -> AsyncGenerator[tuple[Decision, ...]]:
        """Yield the decisions for one request to carry, and forget them once that request has succeeded."""
        # The lock keeps parallel requests in their order.
        async with self._pricing:
            unsent = self._unsent.copy()
            decisions = tuple([await self._priced(*known) for known in unsent.values()])
        yield decisions
        for id_ in unsent:
            self._unsent.pop(id_, None)

    async def _priced(self, decision: Decision, reported: JsonObject | None, model: str) -> Decision:
        # LangChain gives an answer from its cache a usage without tokens, if it had none.
        if isinstance(decision, RefusedCall) or reported is None or "input_tokens" not in reported:
            return decision
        await self._engine.client()
        answer = AIMessage("", usage_metadata=reported)
        price = self._engine.prices.get(model) or self._engine.prices.get(decision.model)
        # The first call loads the list prices, and leases must be renewed meanwhile.
        usage = await asyncio.to_thread(usage_of, answer, model, price)
        return decision.model_copy(update={"usage": usage})


class RemoteSaga:
    """A client's handle to one ``ApplicationSaga``, whose workflow may not have been started yet.

    Attributes:
        start: How it runs, if the next call starts it.
        started: Whether its workflow may exist.
        ended: How it has ended, once this process knows.
        unattended_since: Since when (``time.monotonic``) nobody has read its stream; its lease then runs out.
    """

    def __init__(self, engine: Engine, saga_id: str, start: OpenTransaction) -> None:
        self.id, self.start, self.started = saga_id, start, False
        self.ended: Ended | None = None
        self.unattended_since: float | None = None
        self._engine = engine
        self._driven: DrivenTransaction | None = None
        self._renewing: asyncio.Task[None] | None = None
        self._calls: dict[Handoff, asyncio.Event] = {}
        self._paused = False
        self._waiting = 0
        self._admitting: asyncio.Task[Place] | None = None

    @asynccontextmanager
    async def admitted(self, *, waited: float = 0) -> AsyncGenerator[None]:
        """Wait until the saga may begin, unless it has. The body's first request then goes to Temporal at once.

        Its run may have ``waited`` for some seconds already. Raises ``Overloaded``.
        """
        if self.started:
            yield
            return
        # Parallel calls share the wait.
        admitting = self._admitting or asyncio.create_task(self._engine.admission.enter(is_new=True, waited=waited))
        self._admitting = admitting
        place = await asyncio.shield(admitting)
        try:
            yield
        finally:
            self._admitting = None
            if place.is_unused:
                place.leave()

    @asynccontextmanager
    async def _in_place(self) -> AsyncGenerator[None]:
        """Hold a place for a request: the one with which the saga was admitted, or else the next that is free."""
        admitting = self._admitting
        has_place = admitting and admitting.done() and not admitting.exception() and admitting.result().is_unused
        place = admitting.result() if admitting and has_place else await self._engine.admission.enter()
        with place.sending():
            yield

    async def call(self, request: CallRequest, handoff: Handoff, unsent: Decisions) -> Reply:
        """Send a call to the saga, and return its reply. The call's attempts run through the ``handoff``."""
        activities = self._engine.activities
        activities.handoffs[request.id], self._calls[handoff] = handoff, asyncio.Event()
        self.started = True
        try:
            await self._engine.client()
            activities.remember(self.id, request.id, handoff)
            await self.hold()
            async with unsent.sending() as decisions:
                reply = await self._request(
                    lambda driven: driven.call(request.model_copy(update={"decisions": decisions}))
                )
        except WorkflowFailureError:
            reply = Reply(ended=await self._terminated())
        except TemporalUnreachable:
            await self._hand_in(handoff.only_evidence)
            raise
        finally:
            del activities.handoffs[request.id]
            self._calls.pop(handoff).set()
            handoff.close()
        if reply.ended is not None:
            self._release(reply.ended)
            left, evidence = reply.ended.report.residuals, handoff.only_evidence
            in_doubt = {residual.key for residual in left if residual.status is ResidualStatus.IN_DOUBT}
            if evidence and evidence.call.step_key in in_doubt:
                await self._hand_in(evidence)
        return reply

    async def admit_model(self, request: ModelRequest, unsent: Decisions) -> Reply:
        """Wait until the budgets cover another model call, or the saga has ended. This may start the saga."""
        await self._engine.client()
        self.started = True
        await self.hold()
        try:
            async with unsent.sending() as decisions:
                request = request.model_copy(update={"decisions": decisions})
                reply = await self._request(lambda driven: driven.admit_model(request))
        except WorkflowFailureError:
            reply = Reply(ended=await self._terminated())
        if reply.ended is not None:
            self._release(reply.ended)
        return reply

    async def begin(self, memo: Mapping[str, str] | None = None) -> None:
        """Start the saga without a call. Raises ``WorkflowAlreadyStartedError``."""
        self.started = True
        await self._request(lambda driven: driven.begin(memo))

    async def progress(self) -> Progress | None:
        """Query the saga's progress without taking it over. Returns None if the saga does not exist."""
        return await self._request(lambda driven: if_found(driven.handle.query(ApplicationSaga.progress)))

    async def end_or_pause(self, is_awaited: Callable[[], bool]) -> Ended | None:
        """Wait for the end of a saga that another run drives.

        Returns None if the saga pauses, is no longer awaited, or has no history.
        """
        handle = (await self._engine.client()).get_workflow_handle_for(ApplicationSaga.run, self.id)
        result = asyncio.create_task(if_found(handle.result()))
        try:
            while not (await asyncio.wait([result], timeout=_APPROVAL_POLL))[0]:
                # The worker that is asked may have died with the other run.
                with suppress(RPCError, WorkflowQueryFailedError):
                    if (
                        not is_awaited()
                        or (await handle.query(ApplicationSaga.progress, rpc_timeout=_ASK_WITHIN)).paused
                    ):
                        return None
            return result.result()
        except WorkflowFailureError:
            return await self._terminated()
        finally:
            result.cancel()

    async def finish_by(self, saga_id: str) -> None:
        """Commit a saga that has stopped after its pivot, since another one has taken its run to the end."""
        held = (await self._engine.client()).get_workflow_handle(f"{RESIDUALS}{self.id}")
        await self._request(lambda _: if_found(held.execute_update(FINISHED, saga_id, result_type=SagaReport)))

    async def result(self, identity: str) -> Reply:
        """The recorded result of a call."""
        return await self._request(lambda driven: driven.handle.query(ApplicationSaga.result, identity))

    async def is_pending(self, approval_id: str) -> bool:
        """Wait for one polling interval, and return whether the approval is still undecided."""
        await asyncio.sleep(_APPROVAL_POLL)
        return any(approval.id == approval_id for approval in (await self.status()).approvals)

    async def still_awaits(self, pending: PendingStep, *, after: float) -> bool:
        """Wait up to ``after`` seconds, and return whether the step is still pending and unchanged."""
        self._waiting += 1
        try:
            await asyncio.sleep(min(after, self.start.lease.total_seconds() / 6))
            return pending in (await self.status()).pending
        finally:
            self._waiting -= 1

    async def status(self) -> SagaReport:
        """The saga's current report."""
        return await self._request(DrivenTransaction.status)

    async def pause(self, pause: Pause) -> None:
        """Send the memo's changes. With a deadline, also stop renewing the lease, so that another run can resume."""
        pause = pause.model_copy(update={"client": self.start.client})
        if pause.deadline is not None:
            self._paused = True
            self._release(None, pause.deadline)
        await self._request(lambda driven: if_found(driven.handle.signal(ApplicationSaga.pause, pause)))

    async def resume(self) -> Progress | None:
        """Take the saga over; None if it does not exist. Raises ``CountermandError`` if it is another application's."""

        async def take_over(driven: DrivenTransaction) -> Progress | None:
            await self._check_application(driven)
            progress = await if_found(driven.handle.execute_update("countermand.resume", result_type=Progress))
            if progress is None and await if_found(driven.handle.result()):
                return await self._after_revocation(await driven.handle.query(ApplicationSaga.progress))
            return progress

        try:
            return await self._request(take_over)
        except WorkflowFailureError:
            return Progress(ended=await self._terminated())

    async def finish_calls(self) -> None:
        """Wait for the calls that have begun, although their callers may have left. The others are not made."""
        calls = self._calls.copy()
        for handoff in calls:
            handoff.close()
        for answered in calls.values():
            await answered.wait()

    async def end(
        self, cause: Cause | None, answer: JsonObject | None = None, decisions: tuple[Decision, ...] = ()
    ) -> Ended | None:
        """Commit the saga, or roll it back if there is a ``cause`` that is not ``kept``.

        Returns how it has really ended, which may differ if it had ended before; or None if it does not exist.
        """
        ended = None
        try:
            # Cancelling their activities would turn calls that are about to answer into unknown outcomes.
            await self.finish_calls()
            if cause is None:
                request = EndRequest(commit=True, answer=answer or {})
            else:
                request = EndRequest(
                    commit=cause.kept, reason=cause.message, kind=cause.kind, advice=cause.advice, answer=answer or {}
                )
            request = request.model_copy(update={"decisions": decisions})
            ended = await self._request(lambda driven: if_found(driven.end(request)))
        except WorkflowFailureError:
            ended = await self._terminated()
        finally:
            self._release(ended)
        return ended

    async def _hand_in(self, evidence: LateResult | None) -> None:
        """Deliver a result that an outage has kept from the saga, in the background, so that no person is needed."""
        if evidence is not None:
            self._in_background(report_late(await self._engine.client(), evidence))

    async def _close(self) -> None:
        """Wait for the audit entries and the record of a saga that has committed. The record describes its tools."""
        with suppress(TemporalError):
            await (await self._engine.client()).get_workflow_handle(self.id).result()
        self._forget()

    def _in_background(self, work: Coroutine[object, object, object]) -> None:
        """Run a coroutine in the background. The process waits for it before it exits."""
        task = asyncio.create_task(work)
        self._engine.before_exit[task] = lambda: task
        task.add_done_callback(self._engine.before_exit.pop)

    async def _after_revocation(self, progress: Progress) -> Progress:
        """Replace a committed saga's report by that of its revocation, so that no replay gets revoked results."""
        client = await self._engine.client()
        report = await if_found(client.get_workflow_handle(f"{REVOKE}{self.id}", result_type=SagaReport).result())
        if report is None or progress.ended is None:
            return progress
        return progress.model_copy(update={"ended": progress.ended.model_copy(update={"report": report})})

    async def _request(self, send: Callable[[DrivenTransaction], Awaitable[T]]) -> T:
        client = await self._engine.client()
        # Lists of sagas leave a dry run out, and recovery has nothing to undo.
        options = self._engine.options.model_copy(update={"visibility": False} if self.start.dry_run else {})
        start = self.start.model_copy(update={"options": options})
        driven = self._driven = self._driven or DrivenTransaction(
            client,
            self.id,
            start,
            task_queue=self._engine.task_queue,
            admit=self._in_place,
            is_congested=lambda: self._engine.admission.is_congested,
        )
        # A query may have come before the saga's policy and principal were known.
        driven.start = start
        request = asyncio.ensure_future(send(driven))
        try:
            await self._watch(request, driven)
            return request.result()
        except (WorkflowFailureError, WorkflowAlreadyStartedError):
            raise
        except TemporalError as error:
            raise TemporalUnreachable(
                f"saga {self.id} does not answer ({error}). Unless it has committed, it is rolled back when Temporal "
                f"and a worker of its application run: see 'countermand saga show {self.id}'"
            ) from error
        finally:
            request.cancel()

    async def _watch(self, request: asyncio.Future[T], driven: DrivenTransaction) -> None:
        """Wait for a request, and raise if its saga will not answer. A congested server is up, and gets no checks."""
        may_be_foreign = not self.started
        silent = 0
        while not (await asyncio.wait([request], timeout=_SUSPECT_AFTER if may_be_foreign else _CHECK_EVERY))[0]:
            if self._engine.admission.is_congested:
                silent = 0
            elif may_be_foreign:
                may_be_foreign = False
                await self._check_application(driven)
            else:
                try:
                    await driven.status()
                    silent = 0
                except (RPCError, WorkflowQueryFailedError):
                    if (silent := silent + 1) == _SILENT_CHECKS:
                        raise

    async def _check_application(self, driven: DrivenTransaction) -> None:
        """Raise ``CountermandError`` if another application has started the saga, since only its workers answer."""
        saga = await if_found(driven.handle.describe())
        own_queue = self._engine.task_queue
        if saga is not None and saga.workflow_type == APPLICATION_SAGA and saga.task_queue != own_queue:
            raise CountermandError(
                f"saga {self.id} belongs to the application on the task queue {saga.task_queue!r}, and this one uses "
                f"{own_queue!r}: if they are the same application, pass what follows '-app-' in the first to "
                "Countermand(name=...)"
            )

    async def hold(self) -> None:
        """Renew the lease until the saga is paused or ended. A saga that starts its own clients needs none."""
        if self._renewing is None and not (self._paused or self.start.client):
            self._renewing = asyncio.create_task(self._renew())
            self._engine.before_exit[self] = lambda: self.end(
                Cause(kind=CauseKind.CANCELLED, message="its process exited")
            )

    def _release(self, ended: Ended | None, open_for: timedelta = timedelta()) -> None:
        """Stop renewing the lease. The saga's tools are kept for as long as it may need their undos."""
        self.ended = ended or self.ended
        if self._renewing is not None:
            self._renewing.cancel()
        self._engine.before_exit.pop(self, None)
        if ended is not None and ended.report.state in LASTING:
            self._in_background(self._close())
        elif ended is not None and ended.report.state is SagaState.COMPENSATED:
            self._forget()
        elif self.id in self._engine.activities.used:
            if ended is not None and ended.report.state is SagaState.COMPENSATING:
                self._engine.before_exit[self] = lambda: self._settle(ended.report)
            kept = open_for + self.start.lease + self._engine.options.heal_for
            asyncio.get_running_loop().call_later(kept.total_seconds(), self._forget)

    async def _settle(self, report: SagaReport) -> None:
        client = await self._engine.client()
        if report.cause is not None and report.cause.kind is CauseKind.TERMINATED:
            # The janitor may come after this process, which has the undos, is gone.
            await recover(client, self.id, self._engine.options)
            await if_found(client.get_workflow_handle(f"{RECOVER}{self.id}").result())
        elif (await settled_or_watching(client, report)).state is SagaState.COMPENSATING:
            logging.getLogger("countermand").warning(
                "saga %s still watches for a late request: run the application or its worker, so that it can undo one",
                self.id,
            )

    def _forget(self) -> None:
        self._engine.activities.drop_saga(self.id)
        self._engine.before_exit.pop(self, None)

    async def _renew(self) -> None:
        while True:
            await asyncio.sleep(self.start.lease.total_seconds() / 3)
            unattended = timedelta(seconds=time.monotonic() - (self.unattended_since or time.monotonic()))
            # No lease runs out while a step is pending, and days of renewals would fill the history.
            if self._driven is not None and not self._waiting and unattended < self.start.lease:
                with suppress(RPCError):
                    await self._driven.renew()

    async def _terminated(self) -> Ended:
        if await was_held(await self._engine.client(), self.id):
            held = Cause(kind=CauseKind.RESTORED, message=STOPPED)
            return Ended(
                report=SagaReport(id=self.id, state=SagaState.NEEDS_ATTENTION, cause=held), session=SessionState()
            )
        cause = Cause(kind=CauseKind.TERMINATED, message="its workflow was terminated, and is left to recovery")
        return Ended(report=SagaReport(id=self.id, state=SagaState.COMPENSATING, cause=cause), session=SessionState())
