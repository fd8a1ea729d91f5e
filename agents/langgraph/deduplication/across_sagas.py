"""Keeps an effect from happening twice across sagas. ``call_log.py`` does that within one saga.

A request may be delivered again with the same idempotency key. Unless the first delivery is rolled back completely, the
others wait for its saga, and get the recorded results as an ``OriginalRequestOutcome``::

    delivery 1, key K    starts the saga, calls book(...), commits
    delivery 2, key K    waits; its book(...) then gets the result of delivery 1

One run may also span several sagas. If a saga stops after its pivot, the resumed run makes its further calls in a
second saga (``rest_of``). The same applies if a saga is ``kept`` (``continuation_of``). Both ids are derived from that
of the first saga, so that any process finds them, and two runs that resume at once share them.

Lastly, a rollback may fail to undo an effect. ``ResidualEffects`` keeps the thread's model from making that effect
again.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field

from temporalio.client import Client

from countermand.saga.audit.entries import digest
from countermand.saga.client.engine import ClientEngine
from countermand.saga.client.loop_bridge import CallerCancelled, WaitingCaller
from countermand.saga.client.saga_client import SagaClient
from countermand.saga.history.described_tools import tools_for
from countermand.saga.history.runs import read_closed
from countermand.saga.idempotency.requests import IdempotentRequest, start_once
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.errors import IdempotencyError, SagaRolledBack, TemporalUnreachable
from countermand.saga.model.ids import REQUEST, RUN
from countermand.saga.model.reports import (
    LASTING,
    UNFINISHED,
    CompensationStatus,
    Residual,
    ResidualStatus,
    SagaReport,
    SagaState,
    StepReport,
    keeps_calls,
    was_revoked,
)
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import CallOutcome, EffectKind, JsonObject
from countermand.saga.policy.limits import InheritedSpending, SessionPolicyState
from countermand.saga.recovery.following import awaits_decision
from countermand.saga.recovery.saga_reader import SagaNotFound, read_saga
from countermand.saga.workflows.messages import ApplicationSagaInput, SagaReply, TransactionResult
from countermand.tools import name_index


@dataclass
class OriginalRequestOutcome:
    """How the first delivery of a request has ended: its effects stay, or its saga waits to be resumed.

    Attributes:
        key: The request's idempotency key.
        report: The report of the first delivery's saga; None if it had no saga.
        answer: What the first delivery's run has returned; empty if that was not kept.
        steps: The first delivery's calls that the repeat has not asked for yet.
    """

    key: str
    report: SagaReport | None
    answer: JsonObject
    steps: list[RecordedStep]
    _has_repeated_effect: bool = False

    @property
    def is_paused(self) -> bool:
        """Whether the first delivery's run was interrupted."""
        return self.report is not None and self.report.state is SagaState.OPEN

    def reply_to(self, tool: ToolSpec, args: JsonObject) -> SagaReply:
        """The recorded outcome of a call. Raises ``IdempotencyError`` if the first request did not make that call."""
        step = next((step for step in self.steps if _is_call(step, tool.name, args)), None)
        if step is None:
            raise IdempotencyError(self.key)

        self.steps.remove(step)
        if tool.effect is not EffectKind.READ:
            self._has_repeated_effect = True
        if step.outcome is CallOutcome.DONE:
            return SagaReply(result=step.result)
        return SagaReply(error=step.message or "refused")

    def error_if_partly_repeated(self) -> IdempotencyError | None:
        """Return an error if the repeat has made some of the first request's calls, but not all.

        It is then another request under the same key. A repeat that makes no call at all is fine.
        """
        has_left_out_call = any(step.outcome is CallOutcome.DONE for step in self.steps)
        if self._has_repeated_effect and has_left_out_call:
            return IdempotencyError(self.key)
        return None


@dataclass
class KeyedRequest:
    """What a transaction knows of other deliveries of its request.

    Attributes:
        key: The idempotency key that the transaction has claimed, if any.
        original_outcome: If this delivery is a repeat, the outcome of the first. The transaction then makes no call.
        answer: What a later delivery will get.
    """

    key: str | None = None
    original_outcome: OriginalRequestOutcome | None = None
    answer: JsonObject = field(default_factory=JsonObject)

    def claimed(self, key: str, original_outcome: OriginalRequestOutcome | None) -> None:
        """Record the claim of a key, with the outcome of its first delivery unless this one is the first."""
        self.key = key
        self.original_outcome = original_outcome

    def repeats(self, original_outcome: OriginalRequestOutcome | None) -> None:
        """Record whether the request is an answer to an interrupt that an earlier run has used."""
        self.original_outcome = original_outcome

    def answered(self, answer: JsonObject) -> None:
        """Record the run's output, which the commit stores."""
        self.answer = answer


async def claim(
    engine: ClientEngine, request: IdempotentRequest, start: ApplicationSagaInput, caller: WaitingCaller
) -> tuple[SagaClient, OriginalRequestOutcome | None]:
    """Start a request's saga, or wait for the outcome of the delivery that has started it.

    Returns the saga, and that outcome unless this delivery is the first. Raises as ``Transaction.claim`` does.
    """
    attempts: dict[str, SagaClient] = {}

    async def begin(saga_id: str, memo: Mapping[str, str]) -> None:
        """Start the saga under the id that ``start_once`` chose."""
        saga_client = SagaClient(engine, saga_id, start)
        attempts[saga_id] = saga_client
        await saga_client.begin(memo)
        if engine.admission.is_congested:
            # Temporal accepts a start without any worker. A query needs one, and so shows admission how busy they are.
            with suppress(TemporalUnreachable):
                await saga_client.status()

    client = await engine.client()
    while True:
        permit = await engine.admission.enter(is_new=True)
        with permit.sending():
            if caller.left:
                raise CallerCancelled
            saga_id, is_new = await start_once(client, request, begin)

        if is_new:
            # The handle that has started the saga holds its lease.
            return attempts[saga_id], None
        saga_client = SagaClient(engine, saga_id, start)
        try:
            return saga_client, await first_outcome(engine, saga_client, request.key, caller)
        except SagaRolledBack as failed:
            # If the first delivery has left nothing behind, this one tries again in a new saga. But what a person has
            # revoked must not come back.
            may_try_again = failed.report.state is SagaState.COMPENSATED and not was_revoked(failed.report)
            if not may_try_again:
                raise


async def first_outcome(
    engine: ClientEngine, saga_client: SagaClient, key: str, caller: WaitingCaller
) -> OriginalRequestOutcome:
    """Wait until another run's saga commits or is paused. Raises ``SagaRolledBack`` if it ends otherwise."""
    client = await engine.client()
    ended = await saga_client.end_or_pause(lambda: not caller.left)
    if caller.left:
        raise CallerCancelled

    saga = await read_saga(client, saga_client.id)
    if ended and saga.state is SagaState.OPEN:
        # We have seen the saga end, and what we have read does not show that yet.
        report = ended.report
    else:
        report = await with_rest(client, saga.as_report())
    # A saga that is still open here is paused.
    if report.state not in {SagaState.OPEN, *LASTING}:
        raise SagaRolledBack(report)

    # Once Temporal has dropped the history, only the saga's record has the answer.
    stored = ended or await read_closed(client, saga_client.id)
    answer = stored.answer if stored else {}
    if report.state is SagaState.KEPT and not answer:
        # The first run was stopped before its answer. Running it again would repeat the calls that stay.
        raise SagaRolledBack(report)

    # A ``once_per`` call that got an earlier call's result is not among the saga's own steps.
    repeated = stored.repeated if stored else ()
    steps = sorted([*saga.steps, *repeated], key=lambda step: step.no)
    return OriginalRequestOutcome(key, report, answer, steps)


def rest_of(saga_id: str) -> str:
    """The id of the saga that continues the run of one which has stopped after its pivot."""
    return f"{saga_id}-rest"


def first_part_of(saga_id: str) -> str:
    """The inverse of ``rest_of``. Any other id is returned as it is."""
    return saga_id.removesuffix(rest_of("")) if saga_id.startswith((RUN, REQUEST)) else saga_id


def continuation_of(saga_id: str) -> str:
    """The id of the saga that continues the run of a kept one.

    The id is derived, because that saga may end before any checkpoint names it.
    """
    return f"{RUN}{digest(saga_id)[-32:]}"


async def latest_report(client: Client, saga_id: str) -> SagaReport:
    """Read the report of a run: that of its saga, or of the last one that has continued it. Raises ``SagaNotFound``."""
    report = await report_of_run(client, saga_id)
    with suppress(SagaNotFound):  # A kept saga need not have been continued.
        while keeps_calls(report):
            report = await report_of_run(client, continuation_of(report.id))
    return report


async def report_of_run(client: Client, saga_id: str) -> SagaReport:
    """Read the report of a saga, merged as in ``with_rest``. Raises ``SagaNotFound``."""
    saga = await read_saga(client, saga_id)
    return await with_rest(client, saga.as_report())


async def with_rest(client: Client, first: SagaReport) -> SagaReport:
    """Merge a saga's report with that of its ``rest_of`` saga, if any, so that the run appears as one saga."""
    if not first.id.startswith((RUN, REQUEST)):
        # Users choose other ids, such as those of a batch's lines, and these may end in "-rest" too.
        return first
    try:
        rest = (await read_saga(client, rest_of(first.id))).as_report()
    except SagaNotFound:
        return first

    rest_is_in_effect = rest.state in {SagaState.OPEN, *LASTING}
    if rest_is_in_effect and first.state is not SagaState.COMMITTED:
        # The run has not committed as a whole, so the effects of the rest are residuals, like those of the first saga.
        state = first.state
        residuals = await _effects_as_residuals(client, rest)
    else:
        state = _joint_state(first.state, rest)
        residuals = rest.residuals

    cause = None if state is SagaState.COMMITTED else (rest.cause or first.cause)
    return first.model_copy(
        update={
            "state": state,
            "cause": cause,
            "steps": (*first.steps, *rest.steps),
            "replacements": tuple(dict.fromkeys((*first.replacements, *rest.replacements))),
            "residuals": (*first.residuals, *residuals),
        }
    )


def _joint_state(first: SagaState, rest: SagaReport) -> SagaState:
    """The state of a run whose first saga, in the state ``first``, has passed its pivot."""
    if rest.state is SagaState.KEPT:
        return SagaState.KEPT
    if was_revoked(rest) and first is SagaState.COMMITTED:
        # A person has revoked only the second saga, and the effects of the first remain.
        return SagaState.PARTLY_COMPENSATED
    if rest.state in {SagaState.COMPENSATING, SagaState.NEEDS_ATTENTION}:
        # However the rollback of the rest ends, it can't undo the first saga's pivot.
        return SagaState.NEEDS_ATTENTION
    return first


async def _effects_as_residuals(client: Client, report: SagaReport) -> tuple[Residual, ...]:
    """A residual for each step of a saga that has, or may have, an effect of its own which no undo has touched."""
    tools = await tools_for(client, report.id)
    residuals: list[Residual] = []
    for step in report.steps:
        is_read = tools.named(step.tool).effect is EffectKind.READ
        # A ``repeated`` step is a ``once_per`` call that has only got the result of an earlier call.
        if is_read or step.outcome is CallOutcome.REFUSED or step.repeated:
            continue
        if step.compensation is CompensationStatus.NONE:
            residuals.append(_as_residual(step))
    return tuple(residuals)


def _as_residual(step: StepReport) -> Residual:
    """Describe a step whose effect remains: as in effect if it is done, and as in doubt if its outcome is not known."""
    if step.outcome is CallOutcome.DONE:
        message = f"{step.tool} had its effect"
        status = ResidualStatus.IN_EFFECT
    else:
        message = f"{step.tool} may have had its effect"
        status = ResidualStatus.IN_DOUBT
    return Residual(step_no=step.no, key=step.key, tool=step.tool, message=message, status=status)


def _is_call(step: RecordedStep, tool: str, args: JsonObject) -> bool:
    """Whether a step is a call of this tool with these arguments, also if a release has renamed the tool since."""
    return name_index.current_name(step.tool) == tool and step.args == args


def _can_be_repeated(residual: Residual, tool: ToolSpec | None) -> bool:
    """Whether the call of a residual may be made again: no effect is known to remain, and the saga only rechecks."""
    if tool is None or tool.undo is None:
        return False
    if residual.status is ResidualStatus.WATCHING:
        # A request that got no response may still reach the provider, and the saga would then undo it. Unless it finds
        # that effect by its key, it could hit the effect of the new call.
        return tool.undoes_by_key or (tool.probe_by == "key" and tool.undoes_by_id)
    # With this status, the call was undone, and the saga only rechecks that its effect is gone. Without a probe, it
    # does that with another undo, which could hit the effect of the new call.
    is_recheck_harmless = tool.undo_names_effect or tool.probe is not None
    return residual.status is ResidualStatus.SECOND_CHECK and is_recheck_harmless


@dataclass
class ResidualEffects:
    """The residual effects of a thread's earlier sagas, which a model that tries again would duplicate.

    Attributes:
        tools: The tools whose effects a fork has failed to undo or to recognize. Their calls need an approval.
        uncertain: The tools and fingerprints of the calls that may be in effect. An equal call needs an approval.
        calls: The calls whose residuals are not resolved. The very same call is refused.
        has_unknown_tool: This release lacks one of those tools. Any tool may be its successor, or its predecessor.
    """

    tools: set[str] = field(default_factory=set[str])
    uncertain: set[tuple[str, str]] = field(default_factory=set[tuple[str, str]])
    calls: list[RecordedStep] = field(default_factory=list[RecordedStep])
    has_unknown_tool: bool = False

    def may_be_repeated_by(self, tool: ToolSpec, fingerprint: str) -> bool:
        """Whether a call needs an approval, because it may repeat one of these effects."""
        is_listed = tool.name in self.tools or (tool.name, fingerprint) in self.uncertain
        return is_listed or (self.has_unknown_tool and tool.effect is not EffectKind.READ)

    async def add(self, client: Client, saga_ids: Iterable[str]) -> None:
        """Add the calls that some sagas have failed to undo, unless an operator has resolved them since.

        A saga that can no longer be read adds nothing.
        """
        for saga_id in saga_ids:
            with suppress(SagaNotFound):
                saga = await read_saga(client, saga_id)
                if saga.state not in UNFINISHED and not await awaits_decision(client, saga_id):
                    continue
                tools = await tools_for(client, saga_id)
                left = {each.key for each in saga.residuals if not _can_be_repeated(each, tools.find(each.tool))}
                self.calls += [step for step in saga.steps if step.call.step_key in left]

    def why_not(self, tool: str, args: JsonObject) -> str:
        """Return why a call is refused as the repeat of an unresolved effect, or an empty string."""
        for step in self.calls:
            if _is_call(step, tool, args):
                # A customer may read this.
                return f"the same request may still be in effect as {step.call.saga_id}, so it can't be repeated yet"
        return ""


@dataclass
class EarlierSagas:
    """What a thread's earlier sagas leave to its next one.

    Attributes:
        policy_state: What they have spent and read.
        residual_effects: The effects that they have failed to undo, and which must not be made again.
        inherited_spending: If the next saga finishes the run of one that has stopped after its pivot, the calls and
            expenses of that one.
    """

    policy_state: SessionPolicyState = field(default_factory=SessionPolicyState)
    residual_effects: ResidualEffects = field(default_factory=ResidualEffects)
    inherited_spending: InheritedSpending = field(default_factory=InheritedSpending)
    _later_reports: list[SagaReport] = field(default_factory=list[SagaReport])

    def inherit(self, policy_state: SessionPolicyState) -> None:
        """Add what one more saga has spent and read."""
        # Its state has the expenses of the sagas before it too, which may have been undone since.
        for report in self._later_reports:
            policy_state = policy_state.without_undone(report)
        self.policy_state = self.policy_state.merged(policy_state)

    def release_undone(self, report: SagaReport) -> None:
        """Subtract what a saga has undone from the thread's spending."""
        self._later_reports.append(report)
        self.policy_state = self.policy_state.without_undone(report)

    def finish_run_of(self, stopped: TransactionResult) -> None:
        """Take over from a saga that has stopped after its pivot."""
        self.inherit(stopped.session)
        self.inherited_spending = stopped.spending_to_inherit.renamed(name_index.new_names())
