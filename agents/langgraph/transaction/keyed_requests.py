"""Keeps a request that is delivered again with the same idempotency key from having its effects twice.

Unless the first delivery is rolled back completely, the others wait for its saga, and get the recorded results as an
``OriginalRequestOutcome``::

    delivery 1, key K    starts the saga, calls book(...), commits
    delivery 2, key K    waits; its book(...) then gets the result of delivery 1

If the run of the first delivery dies, a waiting one takes its saga over, and continues that run. It can only if nothing
would then have its effect twice. Otherwise it says why, and waits for the rollback.
"""

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from pydantic import TypeAdapter

from countermand.agents.langgraph.table.rows import CallRow, RefusalForm
from countermand.agents.langgraph.table.run_state import RunState
from countermand.agents.langgraph.transaction.earlier_sagas import is_call
from countermand.saga.client.engine import ClientEngine
from countermand.saga.client.loop_bridge import CallerCancelled, WaitingCaller
from countermand.saga.client.saga_client import HolderSilent, RunInProgress, SagaClient
from countermand.saga.history.runs import read_closed
from countermand.saga.idempotency.requests import IdempotentRequest, start_once
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.errors import IdempotencyError, SagaRolledBack, TemporalUnreachable
from countermand.saga.model.reports import (
    LASTING,
    SagaReport,
    SagaState,
    was_revoked,
)
from countermand.saga.model.sizes import json_bytes
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import CallOutcome, EffectKind, FrozenModel, JsonObject
from countermand.saga.recovery.saga_reader import read_saga
from countermand.saga.workflows.messages import ApplicationSagaInput, ResumeState, SagaReply

logger = logging.getLogger("countermand")

Obstacle = Callable[[str, RunState], Awaitable[str]]
"""Gets the id and the state of a saga whose run has died. Says why a repeat can't continue that run, or returns ""."""

_MAX_REFUSAL_BYTES = 250_000
"""A block's refusals travel with the commit. If they are larger, a repeat gets only the messages of its steps."""


class RecordedRefusal(FrozenModel):
    """Why a block's call was refused, and how the block's code has got that."""

    message: str = ""
    form: RefusalForm = RefusalForm()


_REFUSALS = TypeAdapter(dict[str, RecordedRefusal])


@dataclass
class OriginalRequestOutcome:
    """How the first delivery of a request has ended: its effects stay, or its saga waits to be resumed.

    Attributes:
        key: The request's idempotency key.
        report: The report of the first delivery's saga; None if it had no saga.
        answer: What the first delivery's run has returned; empty if it has not returned, or was a block.
        steps: The first delivery's calls that the repeat has not asked for yet.
        refusals: Those of its block's calls that were refused, by their identities. Release 0.6 has stored none.
        may_be_accepted: Whether an operator may have committed the saga, after its run had stopped halfway.
    """

    key: str
    report: SagaReport | None
    answer: JsonObject
    steps: list[RecordedStep]
    refusals: dict[str, RecordedRefusal] = field(default_factory=dict[str, RecordedRefusal])
    may_be_accepted: bool = False
    _has_repeated_effect: bool = False

    @property
    def is_paused(self) -> bool:
        """Whether the first delivery's run was interrupted."""
        return self.report is not None and self.report.state is SagaState.OPEN

    def refusal_of(self, identity: str) -> RecordedRefusal:
        """The first delivery's refusal of a call; an empty one if there was none."""
        return self.refusals.get(identity, RecordedRefusal())

    def reply_to(self, identity: str, tool: ToolSpec, args: JsonObject) -> SagaReply:
        """The recorded outcome of a call. Raises ``IdempotencyError`` if the first request did not make that call."""
        self._has_repeated_effect |= tool.effect is not EffectKind.READ
        if refusal := self.refusal_of(identity).message:
            return SagaReply(error=refusal)

        step = next((step for step in self.steps if is_call(step, tool.name, args)), None)
        if step is None:
            raise IdempotencyError(self.key)

        self.steps.remove(step)
        if step.outcome is CallOutcome.DONE:
            return SagaReply(result=step.result)
        # A presumed refusal has no result, and its undo was only a precaution.
        was_undone = step.result is not None and step.report(may_be_running=False).was_undone
        return SagaReply(error=step.message or "refused", was_undone=was_undone)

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
        key: The idempotency key that the transaction has used, if any.
        original_outcome: If this delivery is a repeat, the outcome of the first. The transaction then makes no call.
        answer: What a later delivery will get.
        has_taken_over: Whether this delivery continues the run of an earlier one, which has died.
    """

    key: str | None = None
    original_outcome: OriginalRequestOutcome | None = None
    answer: JsonObject = field(default_factory=JsonObject)
    has_taken_over: bool = False

    def record_key(self, key: str, original_outcome: OriginalRequestOutcome | None) -> None:
        """Record the request's key, with the outcome of its first delivery unless this one is the first."""
        self.key = key
        self.original_outcome = original_outcome

    def repeats(self, original_outcome: OriginalRequestOutcome | None) -> None:
        """Record whether the request is an answer to an interrupt that an earlier run has used."""
        self.original_outcome = original_outcome

    def answered(self, answer: JsonObject) -> None:
        """Record the run's output, which the commit stores."""
        self.answer = answer

    def answer_with(self, calls: Sequence[CallRow]) -> JsonObject:
        """What the commit stores. A repeat runs a block's code again, which must get the same refusals."""
        refusals = {
            call.identity: RecordedRefusal(message=call.refusal, form=call.refusal_form)
            for call in calls
            if call.refusal and not call.position
        }
        stored = _REFUSALS.dump_python(refusals, mode="json")
        if self.key is None or not stored or json_bytes(stored) > _MAX_REFUSAL_BYTES:
            return self.answer
        return self.answer | {"refusals": stored}


async def start_or_await(
    engine: ClientEngine,
    request: IdempotentRequest,
    start: ApplicationSagaInput,
    obstacle: Obstacle,
    caller: WaitingCaller,
) -> tuple[SagaClient, OriginalRequestOutcome | ResumeState | None]:
    """Start a request's saga, or wait for the outcome of the delivery that has started it.

    Returns the saga, and what ``outcome_or_takeover`` does unless this delivery is the first. Raises as
    ``Transaction.use_key`` does.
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
            return saga_client, await outcome_or_takeover(engine, saga_client, request.key, obstacle, caller)
        except SagaRolledBack as failed:
            # If the first delivery has left nothing behind, this one tries again in a new saga. But what a person has
            # revoked must not come back.
            may_try_again = failed.report.state is SagaState.COMPENSATED and not was_revoked(failed.report)
            if not may_try_again:
                raise


async def outcome_or_takeover(
    engine: ClientEngine, saga_client: SagaClient, key: str, obstacle: Obstacle, caller: WaitingCaller
) -> OriginalRequestOutcome | ResumeState:
    """Return the ``first_outcome``; or, if its run dies, take its saga over and return that saga's progress."""
    why_not = ""
    while True:
        try:
            return await first_outcome(engine, saga_client, key, caller, watches=not why_not)
        except SagaRolledBack as rolled_back:
            if why_not:
                rolled_back.add_note(f"Its run had died, and could not be continued: {why_not}.")
            raise
        except HolderSilent as silent:
            run_state = RunState.of(silent.progress)

        why_not = _repeats_undeclared(run_state) or await obstacle(saga_client.id, run_state)
        if why_not:
            logger.warning("saga %s: its run has died, and can't be continued: %s", saga_client.id, why_not)
        elif not caller.left:
            # Another repeat may be faster, or that run may have woken up.
            with suppress(RunInProgress):
                progress = await saga_client.resume(force=False)
                if progress is not None and progress.ended is None:
                    return progress


def _repeats_undeclared(run_state: RunState) -> str:
    """Nothing shows whether a checkpoint has the result of an undeclared tool."""
    if not run_state.undeclared:
        return ""
    return (
        f"it might call {min(run_state.undeclared)} again, which is not declared: decorate that tool, or if it has no "
        "effect, list it in wrap(reads=[...])"
    )


async def first_outcome(
    engine: ClientEngine, saga_client: SagaClient, key: str, caller: WaitingCaller, *, watches: bool = False
) -> OriginalRequestOutcome:
    """Wait until another run's saga commits or is paused.

    Raises:
        SagaRolledBack: It has ended otherwise.
        HolderSilent: As in ``SagaClient.end_or_pause``.
    """
    client = await engine.client()
    ended = await saga_client.end_or_pause(lambda: not caller.left, watches=watches)
    if caller.left:
        raise CallerCancelled

    saga = await read_saga(client, saga_client.id)
    # What we have read may not yet show the end that we have seen.
    report = ended.report if ended and saga.state is SagaState.OPEN else saga.as_report()
    # A saga that is still open here is paused.
    if report.state not in {SagaState.OPEN, *LASTING}:
        raise SagaRolledBack(report)

    # Once Temporal has dropped the history, only the saga's record has the answer.
    stored = ended or await read_closed(client, saga_client.id)
    answer = {**stored.answer} if stored else {}
    refusals = _REFUSALS.validate_python(answer.pop("refusals", {}))
    if report.state is SagaState.KEPT and not answer:
        # The first run was stopped before its answer. Running it again would repeat the calls that stay.
        raise SagaRolledBack(report)

    # A ``once_per`` call that got an earlier call's result is not among the saga's own steps.
    repeated = stored.repeated if stored else ()
    steps = sorted([*saga.steps, *repeated], key=lambda step: step.no)
    if refusals:
        steps = [step for step in steps if step.outcome is CallOutcome.DONE]
    # The saga's own workflow has the ending of its run. Without that, only an answer shows that the run has returned.
    has_returned = ended.report.state in LASTING if ended else bool(answer)
    may_be_accepted = report.state is SagaState.COMMITTED and not has_returned
    return OriginalRequestOutcome(key, report, answer, steps, refusals, may_be_accepted)
