"""Turns recorded runs, and the histories of their sagas, into a bundle.

One message of a user can take several runs. Say "Book a trip" pauses twice for an approval: that is three runs, and one
message with two approvals. A served graph needs other runs for the same message than one under ``wrap``, so a bundle
keeps only what does not depend on that.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import cast

from pydantic import JsonValue
from temporalio.api.common.v1 import Payloads
from temporalio.api.history.v1 import HistoryEvent
from temporalio.client import Client
from temporalio.converter import DataConverter

from countermand.agents.langgraph.transaction.run_recorder import (
    RecordedQuestion,
    RecordedRun,
    for_recording,
)
from countermand.saga.history.extract import decode, failure_message, scheduled_event_id
from countermand.saga.history.temporal_queries import if_found
from countermand.saga.model.activity_inputs import CONFLICT, REFUSED
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.policy import Money
from countermand.saga.model.reports import CauseKind, SagaState
from countermand.saga.model.types import CallOutcome, EffectKind, JsonObject
from countermand.saga.policy.approvals import ApprovalDecision
from countermand.saga.recovery.saga_reader import SagaDetail, SagaNotFound, read_saga
from countermand.testing.replay.bundle import (
    CONTAINS,
    LOOKUP_INPUTS,
    BundledAnswer,
    BundledLookup,
    BundledMessage,
    BundledSaga,
    BundledStep,
    ReplayBundle,
)
from countermand.testing.replay.outside_changes import outside_changes

_DECISIONS = {"countermand.approve": "approve", "countermand.refuse": "reject"}
"""The updates by which the inbox decides an approval, and the same decisions in a resume value."""


async def make_bundle(client: Client, runs: Sequence[RecordedRun], graph: str = "") -> ReplayBundle:
    """Make the bundle of a conversation. Raises ``CountermandError`` unless its recorded runs are all of it."""
    async for change in outside_changes(client, runs):
        raise CountermandError(
            f"no replay can repeat the conversation, because {change}: pass the id of an earlier saga to stop after "
            "that one, or record another conversation"
        )
    groups = _runs_by_message(runs)
    messages = await bundle_messages(client, groups)
    if (
        not messages
        or messages[0].input is None
        or not all(each.input is not None or each.answers for each in messages)
    ):
        raise CountermandError(
            "the conversation is not recorded, or not all of it: set COUNTERMAND_RECORD_RUNS=1 where the graph runs. "
            "That records the later runs of wrapped graphs, except within a transaction() or if the process dies"
        )

    first = runs[0]
    if isinstance(first.input.state, dict):
        # The recording may have begun in the middle of a thread, and a replay begins with an empty one.
        messages[0] = messages[0].model_copy(update={"input": first.input.state | first.thread_state})
    return ReplayBundle(
        format=2,
        contains=CONTAINS,
        graph=graph,
        served=bool(first.turn),
        principal=runs[-1].principal,
        part_of_graph=parts_of_graph(runs),
        messages=tuple(messages),
    )


def parts_of_graph(runs: Sequence[RecordedRun]) -> tuple[str, ...]:
    """The undeclared tools of these runs that no recorded result can replace."""
    return tuple(sorted({tool for run in runs for tool in run.part_of_graph}))


def _runs_by_message(runs: Sequence[RecordedRun]) -> list[list[RecordedRun]]:
    """Group the runs. A message begins with an input, or with an answer to the graph's own interrupt."""
    groups: list[list[RecordedRun]] = []
    for index, run in enumerate(runs):
        has_input = run.input.state is not None and not run.input.resume
        is_new_turn = not groups or run.turn != runs[index - 1].turn
        if is_new_turn or has_input or _answers_in(run, runs[:index], to_approvals=False):
            groups.append([])
        groups[-1].append(run)
    return groups


def _answers_in(run: RecordedRun, earlier: Sequence[RecordedRun], *, to_approvals: bool) -> list[BundledAnswer]:
    """Pair a run's resume values with their questions: the approvals, or the graph's own interrupts."""
    answers: list[BundledAnswer] = []
    for interrupt_id, value in run.input.resume.items():
        question = find_question(interrupt_id, earlier)
        if question and question.is_approval == to_approvals:
            answers.append(BundledAnswer(question=question.value, answer=value))
    return answers


def find_question(interrupt_id: str, runs: Sequence[RecordedRun]) -> RecordedQuestion | None:
    """Return what an interrupt has last asked. An empty id means the latest interrupt, as it does for LangGraph."""
    for run in reversed(runs):
        if question := run.questions.get(interrupt_id or next(iter(run.interrupts), "")):
            return question
    return None


async def bundle_messages(
    client: Client, groups: Sequence[Sequence[RecordedRun]], *, with_sagas: bool = True
) -> list[BundledMessage]:
    """Make one message of each group of runs. Only ``with_sagas`` are their histories read."""
    runs = [run for group in groups for run in group]
    effects = {tool: effect for run in runs for tool, effect in run.effects.items()}
    last_message_of = {
        run.saga: index for index, group in enumerate(groups) for run in group if run.saga and with_sagas
    }

    sagas: list[list[BundledSaga]] = [[] for _ in groups]
    inbox: JsonObject = {}
    for saga_id, index in last_message_of.items():
        # A served turn has an id even if it never starts a saga.
        with suppress(SagaNotFound):
            detail = await read_saga(client, saga_id)
            events = await _history_of(client, saga_id)
            sagas[index].append(_bundled_saga(detail, effects, await _lookups(events, client.data_converter)))
            inbox |= await _inbox_decisions(events, client.data_converter)

    messages: list[BundledMessage] = []
    earlier: list[RecordedRun] = []
    for group, own_sagas in zip(groups, sagas, strict=True):
        messages.append(_message_of(group, earlier, own_sagas, inbox))
        earlier += group
    return messages


async def _history_of(client: Client, saga_id: str) -> Sequence[HistoryEvent]:
    history = await if_found(client.get_workflow_handle(saga_id).fetch_history())
    if history is None:
        raise CountermandError(f"Temporal no longer has the history of {saga_id}: record a newer conversation")
    return history.events


def _message_of(
    runs: Sequence[RecordedRun], earlier: Sequence[RecordedRun], sagas: Sequence[BundledSaga], inbox: JsonObject
) -> BundledMessage:
    given = runs[0].input
    last = runs[-1]
    state: JsonValue = given.state
    if runs[0].turn and isinstance(state, dict):
        # A worker's input also repeats the messages that its thread lacks. The thread of a replay has these.
        state = {"messages": cast("list[JsonValue]", state["messages"])[-1:]}
    return BundledMessage(
        input=None if given.resume else state,
        update=state if given.resume else None,
        answers=tuple(_answers_in(runs[0], earlier, to_approvals=False)),
        configurable=given.configurable,
        context=given.context,
        continuations=sum(not run.input.resume for run in runs[1:]),
        approvals=_approvals_of(runs, earlier, inbox),
        model_calls=tuple(call for run in runs for call in run.model_calls),
        tool_calls=tuple(call for run in runs for call in run.tool_calls),
        questions=tuple(question.value for question in last.questions.values() if not question.is_approval),
        reply=last.reply,
        error=last.error,
        sagas=tuple(sagas),
    )


def _approvals_of(
    runs: Sequence[RecordedRun], earlier: Sequence[RecordedRun], inbox: JsonObject
) -> tuple[BundledAnswer, ...]:
    """The approvals of a message. An operator's decision comes first, since it overrides the user's answer."""
    answered: list[BundledAnswer] = []
    asked: dict[str, RecordedQuestion] = {}
    for index, run in enumerate(runs):
        answered += _answers_in(run, [*earlier, *runs[:index]], to_approvals=True)
        asked |= run.questions

    answered_calls = [each.question for each in answered]
    others = [
        BundledAnswer(question=question.value, answer=inbox.get(question.approval_id))
        for question in asked.values()
        if question.approval_id in inbox or (question.is_approval and question.value not in answered_calls)
    ]
    return (*others, *answered)


async def _inbox_decisions(events: Sequence[HistoryEvent], converter: DataConverter) -> JsonObject:
    """Read the decisions of operators from a history, as resume values by the ids of their approvals."""
    decisions: JsonObject = {}
    for event in events:
        update = event.workflow_execution_update_accepted_event_attributes.accepted_request.input
        if update.name in _DECISIONS:
            decision = await decode(converter, update.args, ApprovalDecision)
            answer = {"decisions": [{"type": _DECISIONS[update.name], "message": decision.reason}]}
            decisions.setdefault(decision.id, for_recording(answer))
    return decisions


def _bundled_saga(saga: SagaDetail, effects: Mapping[str, EffectKind], lookups: Sequence[BundledLookup]) -> BundledSaga:
    steps: list[BundledStep] = []
    has_pivot = False
    for step in saga.steps:
        effect = effects.get(step.tool) if step.outcome is CallOutcome.DONE else None
        has_pivot |= effect is EffectKind.IRREVERSIBLE
        steps.append(BundledStep.of(step, is_reversible=effect is EffectKind.COMPENSABLE and not has_pivot))

    state = saga.as_report().state
    cause = saga.cause
    if cause and cause.kind is CauseKind.REVOKED:
        # A replay runs only the graph, so the bundle shows the saga as it was before the revocation.
        state = SagaState.COMMITTED
        cause = None
        steps = [step.model_copy(update={"undo": "none"}) for step in steps]
    if state is SagaState.COMPENSATING:
        # The rollback still retries an undo, or waits in case an unanswered request arrives late. A replay waits for
        # neither, so the bundle gets the state that the saga would reach if nothing more happened.
        has_failed_undo = any(step.undo == "failed" for step in steps)
        state = SagaState.NEEDS_ATTENTION if has_failed_undo else SagaState.COMPENSATED

    bundled = BundledSaga(state=state, steps=tuple(steps), lookups=tuple(lookups))
    if cause is None:
        return bundled
    return bundled.model_copy(update={"cause": cause.kind, "message": str(for_recording(cause.message))})


async def _lookups(events: Sequence[HistoryEvent], converter: DataConverter) -> list[BundledLookup]:
    """Read a saga's lookups from its history. Of those that an outage has made it repeat, only the last is kept."""
    by_event_id: dict[int, BundledLookup] = {}
    answered: list[BundledLookup] = []
    for event in events:
        # In an event of another type, these attributes are empty.
        scheduled = event.activity_task_scheduled_event_attributes
        result = event.activity_task_completed_event_attributes.result
        failure = event.activity_task_failed_event_attributes.failure

        tool, _, kind = scheduled.activity_type.name.rpartition(".")
        if tool and kind in LOOKUP_INPUTS:
            given = await decode(converter, scheduled.input, LOOKUP_INPUTS[kind])
            asked = BundledLookup.of(tool, kind, given)
            by_event_id[event.event_id] = asked
            answered = [earlier for earlier in answered if not earlier.is_retried_by(asked)]

        lookup = by_event_id.get(scheduled_event_id(event))
        if lookup and failure.HasField("application_failure_info"):
            # The error of an ownership check may describe another user's data, and no model gets to read it.
            error = "failed" if lookup.kind == "owns" else for_recording(await failure_message(converter, failure))
            is_refusal = failure.application_failure_info.type in {REFUSED, CONFLICT}
            answered.append(lookup.model_copy(update={"error": error, "is_refusal": is_refusal}))
        elif lookup and event.HasField("activity_task_completed_event_attributes"):
            answered.append(await _with_answer(lookup, converter, result))
    return answered


async def _with_answer(lookup: BundledLookup, converter: DataConverter, result: Payloads) -> BundledLookup:
    match lookup.kind:
        case "price":
            return lookup.model_copy(update={"price": await decode(converter, result, Money)})
        case "owns":
            return lookup.model_copy(update={"is_owner": await decode(converter, result, bool)})
        case "read" | "undoable":
            return lookup
