"""What a customer reads when a request does not end as the conversation says: the facts, and their English text.

After a rollback, the conversation still has the tool's message "booked". So a notice is added to it::

    Your request was not completed: the Ritz is full. Not done: book a hotel (Ritz). Undone: book a flight (Rome).
    Nothing remains in effect. Reference: 4821-0937-55

The model reads that message too, so an effect is named with enough values to tell it from similar ones.

A call that fails halfway is undone at once, and its run goes on. The model's answer then stands, and may leave that
out. So the reply has a notice beside the answer::

    An attempt did not succeed. Undone: book a trip (Porto). Still in effect: book a trip (Faro). Reference: …
"""

import asyncio
import logging
import unicodedata
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from dataclasses import KW_ONLY, dataclass
from datetime import datetime
from operator import not_
from typing import Literal, NamedTuple, TypedDict, cast

from pydantic import Field

from countermand.agents.plain_words import EARLIER_MAY_REMAIN, REFUSALS, reason_of, reason_of_refusal
from countermand.saga.history.described_tools import RequestedCall
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.activity_inputs import RESERVE_LIMIT
from countermand.saga.model.conflicts import NOT_UNDOABLE
from countermand.saga.model.ids import short_reference
from countermand.saga.model.masking import masked_json
from countermand.saga.model.reports import (
    ApprovalRequest,
    CauseKind,
    ResidualStatus,
    RollbackCause,
    SagaReport,
    SagaState,
    is_untouched,
    keeps_calls,
    only_watches,
    was_revoked,
)
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import CallOutcome, EffectKind, FrozenModel, JsonObject, Principal
from countermand.saga.records.call_names import name_of_call, plain_values
from countermand.tools import name_index

logger = logging.getLogger("countermand")

_Event = Literal["failed", "revoked", "forked", "attempt_undone"]
_NextStep = Literal["none", "cancelling", "checking", "review"]


class NoticeEffect(FrozenModel):
    """A call that a notice names.

    Attributes:
        tool: The tool's name.
        args: The call's arguments, with secrets masked; empty if its saga's history can't be read.
        description: The tool's ``summary``, or else what it does and some values: "book a flight (Rome, seats 2)".
    """

    tool: str
    args: JsonObject
    description: str


class CustomerNotice(FrozenModel):
    """The facts that a customer has to learn. The function in ``wrap(notice=...)`` turns them into a text.

    Attributes:
        event: The request has ``failed``, or was ``revoked`` after it had succeeded. With ``forked``, it has succeeded
            in another version of the conversation, as before an edit. With ``attempt_undone``, it has not failed, but
            one of its calls has, and what that call had done was undone.
        earlier: Whether it is about an earlier request than the conversation's last.
        reason: Why it has failed, in English or in the words of its tool or agent; empty if it has not.
        cancelled: The effects that were undone.
        cancelling: The effects whose undo has not finished.
        remaining: The effects that stay, or whose undo has failed.
        uncertain: The calls that may or may not be in effect.
        not_done: The refused calls, if a refusal is the reason, or if the finished ones were kept.
        nothing_remains: Whether all effects are known to be gone. Empty lists alone don't show that.
        others_may_remain: Whether effects may remain that no list has, as those of undeclared tools.
        next_step: Countermand goes on ``cancelling``, or ``checking`` for a late effect; or a person has to ``review``.
        message_ignored: Whether the customer's last message came after the end, and was not acted on.
        reference: The saga's id. A customer can read out its ``short_reference``.
        principal: The user and tenant, by which to choose a language.
        thread_id: The id of the thread or the served conversation; empty if there is none.
        report: The saga's report, without the text of any exception.
    """

    event: _Event
    earlier: bool
    reason: str
    cancelled: tuple[NoticeEffect, ...]
    cancelling: tuple[NoticeEffect, ...]
    remaining: tuple[NoticeEffect, ...]
    uncertain: tuple[NoticeEffect, ...]
    not_done: tuple[NoticeEffect, ...] = ()
    nothing_remains: bool
    others_may_remain: bool
    next_step: _NextStep
    message_ignored: bool
    reference: str
    principal: Principal
    thread_id: str
    report: SagaReport

    @property
    def short_reference(self) -> str:
        """Ten digits by which an operator finds the saga, as in ``4821-0937-55``."""
        return short_reference(self.reference)

    def in_english(self) -> str:
        """Return the default text."""
        opening = _OPENINGS[self.event].format(request="An earlier request" if self.earlier else "Your request")
        # The reply that has this notice may also confirm a new booking.
        nothing = "Nothing of it" if self.earlier else "Nothing"
        # After that reason, a customer would take the sentence to be about the earlier request.
        says_nothing_remains = self.nothing_remains and self.reason != EARLIER_MAY_REMAIN
        lists = {
            "Not done": self.not_done,
            "Undone": self.cancelled,
            "Not undone yet": self.cancelling,
            "Still in effect": self.remaining,
            "May or may not be in effect": self.uncertain,
        }
        sentences = [
            _as_sentence(f"{opening}: {self.reason}" if self.reason else opening),
            *(f"{label}: {_listed(effects)}." for label, effects in lists.items() if effects),
            f"{nothing} remains in effect." if says_nothing_remains else "",
            "Other changes, if there were any, were not undone." if self.others_may_remain else "",
            _NEXT_STEP_TEXTS[self.next_step] or ("Please contact us to make sure." if self.uncertain else ""),
            "Your last message came too late, and was not acted on." if self.message_ignored else "",
            f"Reference: {self.short_reference}",
        ]
        return " ".join(filter(None, sentences))


class CustomerApproval(FrozenModel):
    """A text approval, which asks the customer for a yes or a no.

    Attributes:
        request: The call. If it has a ``requester``, another person has to approve it before a yes counts.
        may_repeat: Whether it may repeat an earlier call of the conversation that is still in effect.
        is_irreversible: Whether it can't be undone.
        english: The default text.
        principal: The user and tenant, by which to choose a language.
    """

    request: ApprovalRequest
    may_repeat: bool
    is_irreversible: bool
    english: str
    principal: Principal


class CustomerChoice(FrozenModel):
    """The question of ``optional="ask"``: whether to keep the rest of a request after a refusal.

    Attributes:
        reason: Why a call was refused, as in ``CustomerNotice``.
        not_done: The refused calls.
        done: The effects that a yes keeps, and a no undoes.
        goes_on: Whether the run has more to do after a yes: an irreversible call is waiting.
        is_irreversible: Whether some of those effects can't be undone.
        english: The default text.
        principal: The user and tenant, by which to choose a language.
    """

    reason: str
    not_done: tuple[NoticeEffect, ...]
    done: tuple[NoticeEffect, ...]
    goes_on: bool
    is_irreversible: bool
    english: str
    principal: Principal

    @classmethod
    def about(cls, kept: CustomerNotice, *, goes_on: bool, is_irreversible: bool, in_text: bool) -> CustomerChoice:
        """Ask about the effects that remain according to a notice. Unless the answer is ``in_text``, it is a button."""
        opening = "A part of your request could not be done"
        sentences = [
            _as_sentence(f"{opening}: {kept.reason}" if kept.reason else opening),
            f"Not done: {_listed(kept.not_done)}." if kept.not_done else "",
            f"Done so far: {_listed(kept.remaining)}." if kept.remaining else "",
            "Some of that can't be undone." if is_irreversible else "",
            "Shall I go on with the rest?" if goes_on else "Shall I keep that?",
            "Please answer yes or no." if in_text else "",
            "A no undoes it.",
        ]
        return cls(
            reason=kept.reason,
            not_done=kept.not_done,
            done=kept.remaining,
            goes_on=goes_on,
            is_irreversible=is_irreversible,
            english=" ".join(filter(None, sentences)),
            principal=kept.principal,
        )


@dataclass(frozen=True)
class YesNoQuestion:
    """The question of a text approval, with the words that answer it. Their case and a final "." or "!" don't count.

    Attributes:
        text: The question.
        yes: The answer that approves the call, or several. The English "yes" does too.
        no: The answer that rejects it, or several. The English "no" does too.

    Raises:
        ValueError: ``yes`` or ``no`` has no word, or they share one.

    Example::

        YesNoQuestion("Buchen? Bitte ja oder nein.", yes=["ja", "jawohl"], no="nein")
    """

    text: str
    _: KW_ONLY
    yes: str | Sequence[str]
    no: str | Sequence[str]

    def __post_init__(self) -> None:
        yes, no = as_answers(self.yes), as_answers(self.no)
        if not (yes and no and all(yes + no)) or {*yes} & {*no}:
            raise ValueError(f"yes is {self.yes!r} and no is {self.no!r}: give each at least one word of its own")


def as_answers(words: str | Sequence[str]) -> tuple[str, ...]:
    """Some answers in the form in which they are compared. "Yes?" stays what it is: no consent."""
    listed = [words] if isinstance(words, str) else words
    return tuple(unicodedata.normalize("NFKC", word).strip().strip(".!¡。").casefold() for word in listed)


class CustomerReply(FrozenModel):
    """A reply in a served chat that needs a remark besides the agent's own words.

    Attributes:
        answer: The agent's words; empty if it has given none.
        is_cut: Whether the model has stopped before their end, or has refused to answer.
        open_until: If nothing is final yet, when all is undone unless the customer writes again.
        english: The default text.
        principal: The user and tenant, by which to choose a language.
    """

    answer: str
    is_cut: bool
    open_until: datetime | None
    english: str
    principal: Principal


class CustomerTexts(TypedDict, total=False):
    """For ``wrap(notice=...)``: a function for each kind of text that a customer reads.

    Attributes:
        notice: Writes what was undone, and what remains.
        approval: Writes the question of a text approval: a ``YesNoQuestion``, or a text that takes English answers.
        keep: Writes the question of ``optional="ask"``, in the same way.
        reply: Writes a reply of a served chat that is cut, or not final.
    """

    notice: Callable[[CustomerNotice], str]
    approval: Callable[[CustomerApproval], str | YesNoQuestion]
    keep: Callable[[CustomerChoice], str | YesNoQuestion]
    reply: Callable[[CustomerReply], str]


NoticeRenderer = Callable[[CustomerNotice], str] | CustomerTexts

_OPENINGS: dict[_Event, str] = {
    "failed": "{request} was not completed",
    "revoked": "{request} was withdrawn",
    "forked": "A request was completed in another version of this conversation",
    "attempt_undone": "An attempt did not succeed",
}
_NEXT_STEP_TEXTS: dict[_NextStep, str] = {
    "none": "",
    "cancelling": "We are still working on the cancellation.",
    "checking": "We will keep checking whether it goes through.",
    "review": "A member of our team needs to look into this.",
}

_RENDER_SECONDS = 10


def _as_sentence(words: str) -> str:
    return words if words.endswith(("!", "?", "…", "。")) else f"{words}."


def _listed(effects: Sequence[NoticeEffect]) -> str:
    return "; ".join(effect.description for effect in effects)


def is_renderer(given: object) -> bool:
    """Whether a value is a ``NoticeRenderer`` or None."""
    if not isinstance(given, dict):
        return given is None or callable(given)
    texts = cast("dict[str, object]", given)
    return texts.keys() <= CustomerTexts.__optional_keys__ and all(map(callable, texts.values()))


def texts_in(renderer: NoticeRenderer | None) -> CustomerTexts:
    """The application's functions. One that is given alone writes only notices."""
    return {"notice": renderer} if callable(renderer) else renderer or {}


async def render(notice: CustomerNotice, renderer: NoticeRenderer | None) -> str:
    """Return the application's text for a notice, or else the default."""
    return await in_own_words(notice, texts_in(renderer).get("notice"), notice.in_english(), notice.reference)


async def in_own_words[T, TextT: str | YesNoQuestion](
    facts: T, write: Callable[[T], TextT] | None, default: str, saga_id: str
) -> TextT | str:
    """Return what the application's function writes. If it has none, or that fails, return the default."""
    if write is None:
        return default
    try:
        # The function may block, as when it looks up its user's language.
        text = await asyncio.wait_for(asyncio.to_thread(write, facts), _RENDER_SECONDS)
        is_question = isinstance(facts, CustomerApproval | CustomerChoice)
        shown = text.text if isinstance(text, YesNoQuestion) and is_question else text
        if isinstance(shown, str) and shown.strip():
            return text
        logger.error("saga %s: the notice function returned no text, so the default is used", saga_id)
    except Exception:
        logger.exception("saga %s: the notice function failed, so the default is used", saga_id)
    return default


# From a saga's report to the facts.


class NoticeRequest(FrozenModel):
    """A saga's report, and what only the conversation knows. ``CustomerNotice`` describes the other fields.

    Attributes:
        untold: For a notice beside the run's own answer, the result of ``untold_undos``.
    """

    report: SagaReport
    principal: Principal
    thread_id: str
    earlier: bool = False
    message_ignored: bool = False
    untold: tuple[str, ...] = Field(default=(), exclude_if=not_)

    @property
    def event(self) -> _Event:
        """What the notice is about."""
        state = self.report.state
        if was_revoked(self.report):
            return "revoked"
        if self.untold and state in {SagaState.OPEN, SagaState.COMMITTED}:
            return "attempt_undone"
        return "forked" if state is SagaState.COMMITTED else "failed"


class RecordedCalls(NamedTuple):
    """What a saga's history adds to its report, which has no values.

    Attributes:
        steps: The calls that were sent to their tools.
        tools: Their declarations.
        refused: The call whose refusal is the saga's cause. It may never have been sent.
    """

    steps: Sequence[RecordedStep]
    tools: Toolset
    refused: RequestedCall | None = None


def untold_undos(report: SagaReport, told: Collection[str] = ()) -> tuple[str, ...]:
    """The keys of the steps whose effects were undone, or should have been. A customer has to learn of these.

    A saga that spans several messages has had earlier replies, which have ``told`` of some.
    """
    undone = [step.key for step in report.steps if step.was_undone and step.tool != RESERVE_LIMIT]
    left = [residual.key for residual in report.residuals]
    return tuple(key for key in dict.fromkeys([*undone, *left]) if key not in told)


_NEXT_STEPS: dict[SagaState, _NextStep] = {SagaState.COMPENSATING: "cancelling", SagaState.NEEDS_ATTENTION: "review"}

_LIST_BY_STATUS = {
    ResidualStatus.RETRYING: "cancelling",
    ResidualStatus.PENDING: "cancelling",
    ResidualStatus.WAITING: "cancelling",
    ResidualStatus.SECOND_CHECK: "uncertain",
    ResidualStatus.WATCHING: "uncertain",
    ResidualStatus.IN_DOUBT: "uncertain",
    ResidualStatus.UNCLEAR: "uncertain",
    # Somebody has changed the object since, and may have cancelled it.
    ResidualStatus.CONFLICT: "uncertain",
    ResidualStatus.FAILED: "remaining",
    ResidualStatus.IN_EFFECT: "remaining",
}

_ENDED_FROM_OUTSIDE = {CauseKind.REVOKED, CauseKind.TERMINATED, CauseKind.RESTORED, CauseKind.NOT_COMMITTED}
"""A cause of these kinds may not know of every undeclared tool that has run."""


def build_notice(request: NoticeRequest, calls: RecordedCalls) -> CustomerNotice:
    """Collect the facts. A call that ``calls`` lacks is named without its values."""
    report = request.report
    lists = _effects_by_list(request, calls)

    undeclared, cause_kind = (report.cause.undeclared, report.cause.kind) if report.cause else ((), None)
    knows_all_effects = not undeclared and cause_kind not in _ENDED_FROM_OUTSIDE
    # The calls that remain are those of an earlier saga, whose run this one has continued.
    has_kept_part = report.state is SagaState.PARTLY_COMPENSATED and not (lists["remaining"] or lists["uncertain"])
    return CustomerNotice(
        event=request.event,
        earlier=request.earlier or was_revoked(report),
        reason=_reason(report.cause, calls),
        cancelled=tuple(lists["cancelled"]),
        cancelling=tuple(lists["cancelling"]),
        remaining=tuple(lists["remaining"]),
        uncertain=tuple(lists["uncertain"]),
        not_done=tuple(lists["not_done"]),
        nothing_remains=report.state is SagaState.COMPENSATED and knows_all_effects,
        others_may_remain=bool(undeclared) or has_kept_part,
        next_step="checking" if only_watches(report) else _NEXT_STEPS.get(report.state, "none"),
        message_ignored=request.message_ignored,
        reference=report.id,
        # A notice of an earlier saga is written before the new run has a principal.
        principal=calls.steps[0].call.principal if calls.steps else request.principal,
        thread_id=request.thread_id,
        report=report.for_customer(),
    )


def _effects_by_list(request: NoticeRequest, calls: RecordedCalls) -> dict[str, list[NoticeEffect]]:
    """Put each effect into one of a notice's lists. A step's residual, if it has one, decides."""
    report = request.report
    is_about_attempt = request.event == "attempt_undone"
    calls_stay = is_about_attempt or report.state is SagaState.COMMITTED or keeps_calls(report)
    steps, tools, _ = calls
    described = _describe_steps(calls)
    updates = {step.call.step_key for step in steps if step.snapshot and step.result and not step.showed_no_change}
    list_names: dict[tuple[str, str], str] = {}
    unanswered: set[str] = set()
    # Beside an undone attempt, the finished calls are named too: one that has replaced it may look just like it.
    named = [step for step in report.steps if not is_about_attempt or step.key in request.untold or step.is_finished]
    for step in named:
        if step.outcome is not CallOutcome.DONE:
            unanswered.add(step.key)
        # A restore whose response was lost finds nothing when it is retried.
        if step.was_undone or (step.verified and step.key in updates):
            list_names[step.key, step.tool] = "cancelled"
        elif calls_stay and is_untouched(step.outcome, step.compensation) and not _is_read(step.tool, tools):
            list_names[step.key, step.tool] = "uncertain" if step.key in unanswered else "remaining"
    list_by_status = _LIST_BY_STATUS
    if any(each.conflict == NOT_UNDOABLE for each in report.residuals):
        # The customer must not be promised a refund for goods that have shipped.
        list_by_status = {**_LIST_BY_STATUS, ResidualStatus.CONFLICT: "remaining", ResidualStatus.WAITING: "remaining"}
    for each in report.residuals:
        list_names[each.key, each.tool] = "uncertain" if each.key in unanswered else list_by_status[each.status]

    lists = defaultdict[str, list[NoticeEffect]](list)
    for (key, tool), list_name in list_names.items():
        if tool != RESERVE_LIMIT:
            lists[list_name].append(described.get(key) or _effect(tool, {}, tools))
    # A call may have been refused several times, and may then have succeeded.
    made = {effect.description for effects in lists.values() for effect in effects}
    refused = {effect.description: effect for effect in _refused_calls(report, calls, described)}
    lists["not_done"] = [effect for description, effect in refused.items() if description not in made]
    return lists


def _refused_calls(report: SagaReport, calls: RecordedCalls, described: dict[str, NoticeEffect]) -> list[NoticeEffect]:
    """The calls with effects that were refused, if that is why the saga has ended, or if its other calls stay."""
    if not (keeps_calls(report) or (report.cause and report.cause.kind in REFUSALS)):
        return []
    steps, tools, cause = calls
    unsent = [cause] if cause and all((step.tool, step.args) != cause for step in steps) else []
    # The step of a call that was not sent has no values, so the request that has them stands for it.
    left_out = {call.tool for call in unsent}
    refused = [
        described.get(step.key) or _effect(step.tool, {}, tools)
        for step in report.steps
        if step.outcome is CallOutcome.REFUSED and (step.key in described or step.tool not in left_out)
    ]
    refused += [_effect(call.tool, call.args, tools) for call in unsent]
    return [effect for effect in refused if effect.tool != RESERVE_LIMIT and not _is_read(effect.tool, tools)]


def _is_read(name: str, tools: Toolset) -> bool:
    tool = tools.find(name)
    return tool is not None and tool.effect is EffectKind.READ


# From calls to their names.


def _reason(cause: RollbackCause | None, calls: RecordedCalls) -> str:
    """Why a saga has failed, for its customer."""
    if cause is None:
        return ""
    # A refusal may begin with its tool's name, also when an agent that gives up quotes it.
    name, args = calls.refused or RequestedCall(cause.message.partition(": ")[0], {})
    tool = calls.tools.find(name)
    if cause.kind not in REFUSALS or not (tool or name_index.is_declared(name)):
        return reason_of(cause)
    was_sent = any(step.tool == name and step.outcome is not CallOutcome.DONE for step in calls.steps)
    return reason_of_refusal(cause.message.removeprefix(f"{name}: "), tool, args, was_sent=was_sent)


def _describe_steps(calls: RecordedCalls) -> dict[str, NoticeEffect]:
    """Describe the calls that were sent, by their keys."""
    shared: dict[str, set[str]] = {}
    for step in calls.steps:
        values = plain_values(step.args)
        shared.setdefault(step.tool, set(values)).intersection_update(values)
    return {
        step.call.step_key: _effect(step.tool, step.args, calls.tools, step.result, shared[step.tool])
        for step in calls.steps
    }


def _effect(
    name: str, args: JsonObject, tools: Toolset, result: JsonObject | None = None, shared: Collection[str] = ()
) -> NoticeEffect:
    description = name_of_call(name, tools.find(name), args, result, shared)
    return NoticeEffect(
        tool=name, args={key: masked_json(value, key) for key, value in args.items()}, description=description
    )
