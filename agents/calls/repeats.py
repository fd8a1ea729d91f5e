"""Not twice: what a repeated request gets in place of its effects, and what a thread must not do again."""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field

from temporalio.client import Client

from countermand.agents.calls.caller import Caller, CallerLeft
from countermand.agents.calls.engine import Engine
from countermand.agents.calls.remote import RemoteSaga
from countermand.saga.audit.entries import digest
from countermand.saga.driven.messages import OpenTransaction, Reply
from countermand.saga.history.runs import read_closed
from countermand.saga.history.steps import RecordedStep
from countermand.saga.model.errors import IdempotencyError, SagaRolledBack, TemporalUnreachable
from countermand.saga.model.ids import REQUEST, RUN
from countermand.saga.model.reports import (
    LASTING,
    Compensation,
    Residual,
    ResidualStatus,
    SagaReport,
    SagaState,
    StepReport,
    keeps_calls,
    was_revoked,
)
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import Effect, JsonObject, Outcome
from countermand.saga.recovery.sagas import SagaNotFound, read_saga
from countermand.saga.recovery.undo_saga import tools_for
from countermand.saga.requests import Request, start_once


@dataclass
class FirstOutcome:
    """How the first delivery of a request has ended: its saga is committed, or waits to be resumed.

    Attributes:
        report: None if it had no saga.
        answer: What its run has returned; empty if that was not kept.
        steps: The calls that the repeat has not asked for yet.
    """

    key: str
    report: SagaReport | None
    answer: JsonObject
    steps: list[RecordedStep]
    _has_called: bool = False

    @property
    def is_paused(self) -> bool:
        """Whether its run was interrupted."""
        return self.report is not None and self.report.state is SagaState.OPEN

    def reply_to(self, tool: AnyTool, args: JsonObject) -> Reply:
        """The recorded outcome of a call. Raises ``IdempotencyError`` if the first request did not make that call."""
        step = next((step for step in self.steps if (step.tool, step.args) == (tool.name, args)), None)
        if step is None:
            raise IdempotencyError(self.key)
        self.steps.remove(step)
        self._has_called |= tool.effect is not Effect.READ
        return Reply(result=step.result) if step.outcome is Outcome.DONE else Reply(error=step.message or "refused")

    def error_if_partly_repeated(self) -> IdempotencyError | None:
        """Return an error if the repeat has made some of the first request's calls, but not all."""
        is_partial = self._has_called and any(step.outcome is Outcome.DONE for step in self.steps)
        return IdempotencyError(self.key) if is_partial else None


async def claim(
    engine: Engine, request: Request, start: OpenTransaction, caller: Caller
) -> tuple[RemoteSaga, FirstOutcome | None]:
    """Start a request's saga, or wait for the outcome of the delivery that has started it.

    Returns the saga, and that outcome unless this delivery is the first. Raises as ``Transaction.claim`` does.
    """

    async def begin(saga_id: str, memo: Mapping[str, str]) -> None:
        remote = RemoteSaga(engine, saga_id, start)
        await remote.begin(memo)
        if engine.admission.is_congested:
            # Temporal takes a start before any worker has, so the start alone would not show how busy those are.
            with suppress(TemporalUnreachable):
                await remote.status()

    client = await engine.client()
    while True:
        place = await engine.admission.enter(is_new=True)
        with place.sending():
            if caller.left:
                raise CallerLeft
            saga_id, is_new = await start_once(client, request, begin)
        remote = RemoteSaga(engine, saga_id, start)
        if is_new:
            remote.started = True
            return remote, None
        try:
            return remote, await first_outcome(engine, remote, request.key, caller)
        except SagaRolledBack as failed:
            if failed.report.state is not SagaState.COMPENSATED or was_revoked(failed.report):
                raise


async def first_outcome(engine: Engine, remote: RemoteSaga, key: str, caller: Caller) -> FirstOutcome:
    """Wait until another run's saga commits or is paused. Raises ``SagaRolledBack`` if it ends otherwise."""
    client, ended = await engine.client(), await remote.end_or_pause(lambda: not caller.left)
    if caller.left:
        raise CallerLeft
    saga = await read_saga(client, remote.id)
    report = ended.report if ended and saga.state is SagaState.OPEN else await with_rest(client, saga.as_report())
    if report.state not in {SagaState.OPEN, *LASTING}:
        raise SagaRolledBack(report)
    kept = ended or await read_closed(client, remote.id)
    if report.state is SagaState.KEPT and not (kept and kept.answer):
        # Its run was stopped. Running it again would repeat the calls that stay.
        raise SagaRolledBack(report)
    steps = sorted([*saga.steps, *(kept.repeated if kept else ())], key=lambda step: step.no)
    return FirstOutcome(key, report, kept.answer if kept else {}, steps)


def rest_of(saga_id: str) -> str:
    """The id of the saga that continues the run of one which has stopped after its pivot."""
    return f"{saga_id}-rest"


def continuation_of(saga_id: str) -> str:
    """The id of the saga that continues the run of a kept one. It may end before any checkpoint has its id."""
    return f"{RUN}{digest(saga_id)[-32:]}"


async def latest_report(client: Client, saga_id: str) -> SagaReport:
    """Read the report of a run: that of its saga, or of the last one that has continued it. Raises ``SagaNotFound``."""
    report = await report_of_run(client, saga_id)
    with suppress(SagaNotFound):
        while keeps_calls(report):
            report = await report_of_run(client, continuation_of(report.id))
    return report


async def report_of_run(client: Client, saga_id: str) -> SagaReport:
    """Read the report of a saga, with that of its run's rest. Raises ``SagaNotFound``."""
    return await with_rest(client, (await read_saga(client, saga_id)).as_report())


async def with_rest(client: Client, first: SagaReport) -> SagaReport:
    """Add the steps and the remaining effects of the saga that has continued a saga's run, if there is one."""
    if not first.id.startswith((RUN, REQUEST)):
        # Users choose other ids, such as those of a batch's lines, and these may end like that of a rest.
        return first
    try:
        rest = (await read_saga(client, rest_of(first.id))).as_report()
    except SagaNotFound:
        return first
    state, left = first.state, rest.residuals
    if rest.state in {SagaState.OPEN, *LASTING} and state is not SagaState.COMMITTED:
        tools = await tools_for(client, rest.id)
        left = tuple(
            _as_residual(step)
            for step in rest.steps
            if tools.named(step.tool).effect is not Effect.READ and step.outcome is not Outcome.REFUSED
            if step.compensation is Compensation.NONE and not step.repeated
        )
    elif rest.state is SagaState.KEPT:
        state = SagaState.KEPT
    elif was_revoked(rest) and state is SagaState.COMMITTED:
        state = SagaState.PARTLY_COMPENSATED
    elif rest.state in {SagaState.COMPENSATING, SagaState.NEEDS_ATTENTION}:
        state = SagaState.NEEDS_ATTENTION
    cause = None if state is SagaState.COMMITTED else rest.cause or first.cause
    both = {"steps": (*first.steps, *rest.steps), "residuals": (*first.residuals, *left)}
    return first.model_copy(update={"state": state, "cause": cause, **both})


def _as_residual(step: StepReport) -> Residual:
    is_done = step.outcome is Outcome.DONE
    message = f"{step.tool} {'had' if is_done else 'may have had'} its effect"
    status = ResidualStatus.IN_EFFECT if is_done else ResidualStatus.IN_DOUBT
    return Residual(step_no=step.no, key=step.key, tool=step.tool, message=message, status=status)


def _can_be_repeated(residual: Residual, tool: AnyTool | None) -> bool:
    """Whether the call of a residual may be made again. Without a key, a watch could undo the new call's effect."""
    if residual.status is ResidualStatus.WATCHING:
        return tool is not None and tool.undo is not None and tool.undoes_by_key
    return residual.status is ResidualStatus.SECOND_CHECK


@dataclass
class Remains:
    """The effects that a thread has left behind. A model that tries again would make them a second time.

    Attributes:
        tools: Their tools. Since a model may word the same call differently, any call of these needs an approval.
        calls: Those of sagas that are not resolved. The very same call is refused.
    """

    tools: set[str] = field(default_factory=set[str])
    calls: list[RecordedStep] = field(default_factory=list[RecordedStep])

    async def add(self, client: Client, saga_ids: Iterable[str]) -> None:
        """Add the residuals of some sagas."""
        for saga_id in saga_ids:
            with suppress(SagaNotFound):
                saga = await read_saga(client, saga_id)
                tools = await tools_for(client, saga_id)
                left = {each.key for each in saga.residuals if not _can_be_repeated(each, tools.find(each.tool))}
                self.calls += [step for step in saga.steps if step.call.step_key in left]
        self.tools.update(step.tool for step in self.calls)

    def why_not(self, tool: str, args: JsonObject) -> str:
        """Return why a call is refused as the repeat of an unresolved effect, or an empty string."""
        same = (step.call.saga_id for step in self.calls if (step.tool, step.args) == (tool, args))
        saga_id = next(same, "")
        return saga_id and f"the same call of {tool} may still be in effect from saga {saga_id}, which is not resolved"
