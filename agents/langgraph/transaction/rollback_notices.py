"""Says what a rollback has undone, so that neither a user nor a model takes it to be still in effect.

After a rollback, the conversation still has the tool's message "booked". So a notice is added to it::

    This transaction was rolled back (...). Undone: book(hotel='Ritz'). Nothing of it remains in effect.
"""

from collections.abc import Sequence
from contextlib import suppress

from langchain_core.messages import AIMessage, BaseMessage, HumanMessage, ToolMessage
from temporalio.exceptions import TemporalError

from countermand.agents.langgraph.deduplication.across_sagas import rest_of
from countermand.agents.langgraph.transaction.engine import TransactionEngine
from countermand.agents.messages import NoticeKind, as_notice
from countermand.saga.history.runs import all_steps
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.idempotency_keys import parse_key
from countermand.saga.model.masking import masked
from countermand.saga.model.reports import SagaReport, SagaState, keeps_calls, only_watches, was_revoked
from countermand.saga.model.types import JsonObject

_LONGEST_CALL = 160


def describe_call(tool: str, args: JsonObject) -> str:
    """A call with its arguments, in one short line without secrets."""
    given = masked(", ".join(f"{name}={value!r}" for name, value in args.items()))
    if len(given) > _LONGEST_CALL:
        given = given[:_LONGEST_CALL] + "…"
    return f"{tool}({given})"


async def notice_of(engine: TransactionEngine, report: SagaReport, *, earlier: bool = False) -> str:
    """Describe the outcome of a saga that did not commit, for a customer.

    ``earlier`` says that the saga is not the conversation's latest, so that "this transaction" would mislead.
    """
    calls = await _calls_of(engine, report)
    undone = ", ".join(calls[step.key] for step in report.steps if step.was_undone)
    which = "An earlier" if earlier or was_revoked(report) else "This"
    why = report.cause.for_customer(report.id).message if report.cause else report.state

    sentences: list[str] = []
    if keeps_calls(report):
        # The saga's ``rollback`` option has kept its finished calls.
        kept = ", ".join(calls[step.key] for step in report.steps if step.is_finished)
        sentences.append(f"{which} transaction was not completed ({why}).")
        sentences.append(f"These calls stay in effect: {kept}." if kept else "Its earlier calls stay in effect.")
    elif report.state is SagaState.NEEDS_ATTENTION and not undone:
        sentences.append(f"{which} transaction was stopped ({why}).")
    else:
        sentences.append(f"{which} transaction was rolled back ({why}).")

    if undone:
        sentences.append(f"Undone: {undone}.")
    if remaining := _describe_residuals(report, calls):
        sentences.append(remaining)
    if report.cause and report.cause.uncovered:
        # This sentence names the undeclared tools that have run, whose effects no undo covers.
        sentences.append(report.cause.uncovered)
    return " ".join(sentences)


def _describe_residuals(report: SagaReport, calls: dict[str, str]) -> str:
    """The sentence about the effects that a rollback has not undone; empty if other sentences of the notice say it."""
    residuals = [residual.for_customer() for residual in report.residuals]
    left = "; ".join(f"{calls.get(each.key, each.tool)}: {each.message}" for each in residuals) or "its effects"
    match report.state:
        case SagaState.KEPT:
            return ""
        case SagaState.COMPENSATED:
            # We can't promise this if undeclared tools have run, whose effects no undo covers.
            has_uncovered_tools = report.cause is not None and bool(report.cause.uncovered)
            return "" if has_uncovered_tools else "Nothing of it remains in effect."
        case SagaState.PARTLY_COMPENSATED:
            return f"Not undone: {left}."
        case SagaState.COMPENSATING:
            # A rollback that only watches has undone all that it knows of, but an unanswered request may still land.
            return f"Not final yet: {left}." if only_watches(report) else f"Still being undone: {left}."
        case _:
            return f"Not undone, and left to a person: {left}."


async def _calls_of(engine: TransactionEngine, report: SagaReport) -> dict[str, str]:
    """Describe a saga's calls, by their keys. A report has no arguments, so those are read from the history."""
    calls = {step.key: step.tool for step in report.steps}
    notice_names_calls = report.residuals or keeps_calls(report) or any(step.was_undone for step in report.steps)
    if not notice_names_calls:
        return calls

    with suppress(TemporalError, CountermandError):  # The names alone still tell the truth.
        # The report of a continued run has the steps of two sagas.
        keys = [key for key in map(parse_key, calls) if key]
        saga_ids = [each for each in (report.id, rest_of(report.id)) if any(key.is_of(each) for key in keys)]
        for saga_id in saga_ids:
            for step in await all_steps(await engine.client(), saga_id):
                calls[step.call.step_key] = describe_call(step.tool, step.args)
    return calls


def last_turn(messages: Sequence[object]) -> int:
    """Return the index of the user's last message, or 0 if there is none."""
    return max((index for index, message in enumerate(messages) if isinstance(message, HumanMessage)), default=0)


def unanswered_calls(messages: Sequence[object]) -> dict[str, str]:
    """The tools of the model's last calls that have no answer, by the ids of the calls."""
    unanswered: dict[str, str] = {}
    for message in messages:
        if isinstance(message, AIMessage):
            unanswered = {call["id"] or "": call["name"] for call in message.tool_calls}
        elif isinstance(message, ToolMessage):
            unanswered.pop(message.tool_call_id, None)
    return unanswered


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
