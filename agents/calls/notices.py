"""Says what a rollback has undone, so that neither a user nor a model takes it to be still in effect."""

from collections.abc import Sequence
from contextlib import suppress

from langchain_core.messages import AIMessage, BaseMessage, HumanMessage, ToolMessage
from temporalio.exceptions import TemporalError

from countermand.agents.calls.engine import Engine
from countermand.agents.context.messages import Notice, as_notice
from countermand.saga.history.runs import all_steps
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.ids import parse_key
from countermand.saga.model.masking import masked
from countermand.saga.model.reports import SagaReport, SagaState, keeps_calls, only_watches, was_revoked
from countermand.saga.model.types import JsonObject

_LONGEST_CALL = 160


def describe_call(tool: str, args: JsonObject) -> str:
    """A call with its arguments, in one short line without secrets."""
    given = masked(", ".join(f"{name}={value!r}" for name, value in args.items()))
    return f"{tool}({given if len(given) <= _LONGEST_CALL else given[:_LONGEST_CALL] + '…'})"


async def notice_of(engine: Engine, report: SagaReport, *, earlier: bool = False) -> str:
    """The outcome of a saga that did not commit, for a customer. Its calls' arguments are read from the history."""
    calls = await _calls_of(engine, report)
    undone = ", ".join(calls[step.key] for step in report.steps if step.was_undone)
    residuals = [residual.for_customer() for residual in report.residuals]
    left = "; ".join(f"{calls.get(each.key, each.tool)}: {each.message}" for each in residuals) or "its effects"
    uncovered = report.cause.uncovered if report.cause else ""
    why = report.cause.for_customer(report.id).message if report.cause else report.state
    which = "An earlier" if earlier or was_revoked(report) else "This"
    endings = {
        SagaState.KEPT: "",
        SagaState.COMPENSATED: "" if uncovered else "Nothing of it remains in effect.",
        SagaState.PARTLY_COMPENSATED: f"Not undone: {left}.",
        SagaState.COMPENSATING: f"Not final yet: {left}." if only_watches(report) else f"Still being undone: {left}.",
    }
    if keeps_calls(report):
        kept = ", ".join(calls[step.key] for step in report.steps if step.is_finished)
        sentences = [f"{which} transaction was not completed ({why})."]
        sentences.append(f"These calls stay in effect: {kept}." if kept else "Its earlier calls stay in effect.")
    elif report.state is SagaState.NEEDS_ATTENTION and not undone:
        sentences = [f"{which} transaction was stopped ({why})."]
    else:
        sentences = [f"{which} transaction was rolled back ({why})."]
    if undone:
        sentences.append(f"Undone: {undone}.")
    sentences.append(endings.get(report.state, f"Not undone, and left to a person: {left}."))
    return " ".join(filter(None, [*sentences, uncovered]))


async def _calls_of(engine: Engine, report: SagaReport) -> dict[str, str]:
    """Describe a saga's calls, by their keys; with their arguments if a notice will name any."""
    calls = {step.key: step.tool for step in report.steps}
    if report.residuals or keeps_calls(report) or any(step.was_undone for step in report.steps):
        with suppress(TemporalError, CountermandError):  # The names alone still tell the truth.
            # The report of a continued run has the steps of two sagas.
            for saga_id in {key.saga_id for key in map(parse_key, calls) if key}:
                steps = await all_steps(await engine.client(), saga_id)
                calls |= {step.call.step_key: describe_call(step.tool, step.args) for step in steps}
    return calls


def last_turn(messages: Sequence[object]) -> int:
    """Return the index of the user's last message, or 0 if there is none."""
    return max((place for place, message in enumerate(messages) if isinstance(message, HumanMessage)), default=0)


def unanswered_calls(messages: Sequence[object]) -> dict[str, str]:
    """The tools of the model's last calls that have no answer, by the ids of the calls."""
    unanswered: dict[str, str] = {}
    for message in messages:
        if isinstance(message, AIMessage):
            unanswered = {call["id"] or "": call["name"] for call in message.tool_calls}
        elif isinstance(message, ToolMessage):
            unanswered.pop(message.tool_call_id, None)
    return unanswered


def closing_messages(messages: Sequence[object], report: SagaReport, notice: str) -> list[BaseMessage]:
    """Return the messages that add a rollback's notice to a conversation; none if it has that notice already."""
    last = as_notice(AIMessage(notice, id=f"{report.id}-{report.state}"), Notice.ROLLBACK)
    if any(isinstance(message, BaseMessage) and message.id == last.id for message in messages):
        return []
    # Model providers reject a conversation in which a call has no answer.
    answers = [
        ToolMessage(notice, id=f"{last.id}-{call_id}", tool_call_id=call_id, name=name, status="error")
        for call_id, name in unanswered_calls(messages).items()
    ]
    return [*answers, last]
