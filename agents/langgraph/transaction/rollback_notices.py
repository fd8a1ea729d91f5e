"""Reads what a notice needs from a saga's history, and adds the notice to a conversation.

``agents/notices.py`` has the customer's text. The developer's, for an error's note and the log, is written here::

    This transaction was rolled back (...). Undone: book(hotel='Ritz'). Nothing of it remains in effect.
"""

import asyncio
import uuid
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from langchain_core.messages import AIMessage, BaseMessage, ToolMessage
from temporalio.client import Client
from temporalio.exceptions import TemporalError

from countermand.agents.langgraph.internals import STRUCTURED_RESPONSE
from countermand.agents.langgraph.transaction.message_forms import in_form_of, preceded_by, unanswered_calls
from countermand.agents.messages import NoticeKind, as_notice
from countermand.agents.models.thinking import without_thinking
from countermand.agents.notices import NoticeRequest, RecordedCalls, build_notice, render
from countermand.agents.plain_words import REFUSALS
from countermand.saga.history.described_tools import call_refused_with, tools_for
from countermand.saga.history.load import all_steps
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.activity_inputs import RESERVE_LIMIT
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.masking import masked_start
from countermand.saga.model.reports import SagaReport, SagaState, keeps_calls, only_watches
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import JsonObject

if TYPE_CHECKING:
    from countermand.agents.langgraph.transaction.transaction import Transaction

_LONGEST_CALL = 160
_READ_SECONDS = 30

_RESIDUAL_LABELS = {
    SagaState.PARTLY_COMPENSATED: "Not undone",
    SagaState.COMPENSATING: "Still being undone",
    SagaState.NEEDS_ATTENTION: "Not undone, and left to a person",
}


def describe_call(tool: str, args: JsonObject) -> str:
    """A call with its arguments, in one short line without secrets."""
    given = ", ".join(f"{name}={value!r}" for name, value in args.items())
    return f"{tool}({masked_start(given, _LONGEST_CALL)})"


class OutcomeTexts(NamedTuple):
    """A saga's outcome in words: the ``notice`` for a customer, and the ``details`` for a developer."""

    notice: str
    details: str


async def texts_of(
    transaction: Transaction, report: SagaReport, *, earlier: bool = False, untold: tuple[str, ...] = ()
) -> OutcomeTexts:
    """Describe the outcome of a transaction's saga, or of an ``earlier`` one of its thread. See ``NoticeRequest``."""
    request = NoticeRequest(
        report=report,
        principal=transaction.saga_client.start.principal,
        thread_id=transaction.threads.first_id,
        earlier=earlier,
        untold=untold,
    )
    calls = await calls_of(transaction, report)
    # The customer of a served run reads the notice of its turn, which ``GraphHost`` writes.
    renderer = None if transaction.served else transaction.options.notice
    notice = await render(build_notice(request, calls), renderer)
    return OutcomeTexts(notice, _details(report, calls.steps))


async def calls_of(transaction: Transaction, report: SagaReport) -> RecordedCalls:
    """Read the calls of a saga. A run without a call may never have connected, and does not do so for this."""
    has_history = bool(report.steps) or transaction.saga_client.started
    return await read_calls(await transaction.engine.client(), report) if has_history else RecordedCalls([], Toolset())


async def read_calls(client: Client, report: SagaReport) -> RecordedCalls:
    """Read a saga's calls and their tools from its history, as far as possible."""
    calls = RecordedCalls([], Toolset())
    with suppress(TemporalError, CountermandError, TimeoutError):  # The names alone still tell the truth.
        async with asyncio.timeout(_READ_SECONDS):
            calls = RecordedCalls(await all_steps(client, report.id), await tools_for(client, report.id))
            if report.cause and report.cause.kind in REFUSALS:
                return calls._replace(refused=await call_refused_with(client, report.id, report.cause.message))
    return calls


def _details(report: SagaReport, steps: Sequence[RecordedStep]) -> str:
    """Describe a saga that did not commit, with its exact calls, its residuals and its undeclared tools."""
    report = report.for_customer()
    calls = {step.call.step_key: describe_call(step.tool, step.args) for step in steps}
    why, uncovered = (report.cause.message, report.cause.uncovered) if report.cause else (report.state, "")
    made = [step for step in report.steps if step.tool != RESERVE_LIMIT]
    undone = ", ".join(calls.get(step.key, step.tool) for step in made if step.was_undone)

    if keeps_calls(report):
        kept = ", ".join(calls.get(step.key, step.tool) for step in made if step.is_finished)
        sentences = [f"This transaction was not completed ({why}). These calls stay in effect: {kept or 'all'}."]
    elif report.state is SagaState.NEEDS_ATTENTION and not undone:
        sentences = [f"This transaction was stopped ({why})."]
    else:
        sentences = [f"This transaction was rolled back ({why})."]

    if undone:
        sentences.append(f"Undone: {undone}.")
    label = _RESIDUAL_LABELS.get(report.state)
    if label and (report.residuals or not uncovered):
        left = "; ".join(f"{calls.get(each.key, each.tool)}: {each.message}" for each in report.residuals)
        sentences.append(f"{'Not final yet' if only_watches(report) else label}: {left or 'its other effects'}.")
    if uncovered:
        sentences.append(uncovered)
    elif report.state is SagaState.COMPENSATED:
        sentences.append("Nothing of it remains in effect.")
    return " ".join(sentences)


def notice_messages(messages: Sequence[object], report: SagaReport, notice: str) -> list[BaseMessage]:
    """Return the messages that add a rollback's notice to a conversation; none if it has that notice already."""
    last = as_notice(AIMessage(notice, id=f"{report.id}-{report.state}"), NoticeKind.ROLLBACK)
    if any(isinstance(message, BaseMessage) and message.id == last.id for message in messages):
        return []
    # Model providers reject a conversation in which a call has no answer.
    answers = [
        ToolMessage(notice, id=f"{last.id}-{call_id}", tool_call_id=call_id, name=name, status="error")
        for call_id, name in unanswered_calls(messages).items()
    ]
    return [*answers, last]


def reply_notice_message(notice: str) -> BaseMessage:
    """A notice as a message of a run's reply. If the thread has that notice too, it has another id there."""
    return as_notice(AIMessage(notice, id=uuid.uuid4().hex), NoticeKind.ROLLBACK)


def with_notice(state: Any, notice: str) -> Any:  # noqa: ANN401 - the graph defines its state
    """Return a run's output with a notice in its last message; without either, as it is.

    Many applications show only that message. It must keep the run's own answer, which may confirm a new booking.
    """
    match state:
        case {"messages": [*before, last]} if notice:
            messages: list[object] = [*before, last]
        case _:
            return state
    # The message of a structured response is data, which a text would break.
    is_data = state.get(STRUCTURED_RESPONSE) is not None and not unanswered_calls(messages)
    if not is_data and (reply := preceded_by(notice, without_thinking(last))):
        return {**state, "messages": [*before, reply]}
    return {**state, "messages": [*messages, *in_form_of(messages, [reply_notice_message(notice)])]}
