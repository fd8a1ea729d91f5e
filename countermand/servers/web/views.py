"""What pages show of a saga: its steps, each with its undo, its money and the reason it was allowed."""

from collections.abc import AsyncGenerator, Iterable, Mapping
from contextlib import aclosing
from datetime import datetime
from functools import reduce
from typing import Self

from markdown_it import MarkdownIt
from markdown_it.tree import SyntaxTreeNode
from pydantic import BaseModel, Field, JsonValue
from temporalio.client import Client

from countermand.agents.chat.session_state import parse_turn_id, turn_id_of
from countermand.agents.chat.turn_io import TurnResult
from countermand.agents.chat.workflows.run_io import INTERRUPT
from countermand.agents.messages import WithdrawnTurns
from countermand.agents.plain_words import shown_cause
from countermand.saga.history.extract import recorded_steps
from countermand.saga.history.owners import ownership_of_session
from countermand.saga.history.temporal_queries import if_found
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.exception_formatting import without_detail, without_json
from countermand.saga.model.masking import masked_json
from countermand.saga.model.model_usage import ModelUsage
from countermand.saga.model.reports import (
    KEEP_THE_REST,
    UNFINISHED,
    ApprovalRequest,
    CompensationStatus,
    LockWait,
    PendingStep,
    Residual,
    RollbackCause,
    SagaReport,
    SagaState,
    StepReport,
)
from countermand.saga.model.serialization import kind_of
from countermand.saga.model.tool_descriptor import describe_undo
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import CallOutcome, EffectKind, FrozenModel, JsonObject, ProbeAnswer
from countermand.saga.records.call_names import name_of_call
from countermand.saga.records.search import amount_of, call_in_words, result_in_words
from countermand.saga.recovery.guidance import Guidance, Offer, guidance_for

_EARLIER_TURNS = 10

_PARSER = MarkdownIt("commonmark", {"html": False}).enable(["table", "strikethrough"])
_MAX_CHARACTERS = 50_000
_MAX_DEPTH = 20


class UndoView(FrozenModel):
    """The undo of a step. ``no`` is its position in the rollback, from 1."""

    state: CompensationStatus = CompensationStatus.NONE
    no: int | None = None
    how: str = ""
    started: datetime | None = None
    ended: datetime | None = None
    verified: bool = False
    vouched_by: str = ""

    def as_in(self, step: StepReport | RecordedStep) -> Self:
        """Return the view with the state of a step's undo."""
        fields = {"verified": step.verified, "vouched_by": step.vouched_by}
        return self.model_copy(update={"state": step.compensation, "no": step.undo_no, **fields})


class ReferencedObjectView(FrozenModel):
    """An earlier result that says what an id in a call stands for."""

    tool: str
    result: JsonObject


class StepView(FrozenModel):
    """A step, with its undo. ``outcome`` is None while the call runs or waits for an approval."""

    no: int
    tool: str
    agent: str | None = None
    rule: str = ""
    effect: EffectKind | None = None
    args: JsonObject = Field(default={})
    name: str = ""
    about: str = ""
    result: JsonObject | None = None
    returned: str = ""
    message: str = ""
    outcome: CallOutcome | None = None
    attempts: int
    probe: ProbeAnswer | None = None
    money: str = ""
    started: datetime | None = None
    ended: datetime | None = None
    undo: UndoView = UndoView()
    approval: ApprovalRequest | None = None
    lock_wait: LockWait | None = None
    pending: PendingStep | None = None
    queued: bool = False
    subjects: tuple[ReferencedObjectView, ...] = ()
    refused: bool = Field(default=False, exclude=True, description="Whether ``message`` is a tool's own refusal.")


class SagaView(FrozenModel):
    """A saga as pages show it, ``running`` until it has a final state. The last fields are set for turns only."""

    id: str
    state: SagaState | None
    running: bool
    cause: RollbackCause | None = None
    cancelled: bool = False
    steps: tuple[StepView, ...] = ()
    residuals: tuple[Residual, ...] = ()
    leaves_only_traces: bool = False
    offers: dict[int, list[Offer]] = Field(default={}, description="What an operator may decide, by step.")
    decisions: tuple[str, ...] = ()
    guidance: Guidance | None = None
    started: datetime | None = None
    ended: datetime | None = None
    summary: str = ""
    transaction: str = Field(default="", description="The id of the turn's saga, if it has one. Turns may share it.")
    said: str = ""
    withdrawn: WithdrawnTurns | None = None
    by: str | None = None
    text: str = ""
    answer: tuple[JsonValue, ...] = ()
    ending: str = ""
    usage: ModelUsage | None = None

    def with_answer(self, result: TurnResult) -> Self:
        """Return the view with a turn's result."""
        return self.model_copy(
            update={
                "state": result.saga.state,
                "text": result.text,
                "answer": tuple(as_elements(result.text)),
                "ending": result.ending,
                "usage": total(result.usage),
            }
        )

    def shown(self, *, with_errors: bool) -> JsonObject:
        """Return the view as JSON values. Without ``with_errors``, as for customers, it has no results or errors."""
        cause = self.cause and self.cause.for_operator()
        residuals = tuple(residual.for_operator() for residual in self.residuals)
        view = self
        if not with_errors:
            cause = self.cause and shown_cause(self.cause, self.transaction or self.id)
            residuals = tuple(residual.for_customer() for residual in residuals)
            steps = tuple(map(_for_customer, self.steps))
            view = self.model_copy(update={"steps": steps, "offers": {}, "decisions": ()})
        guidance = guidance_for(self.state, cause, residuals, self.ending)
        return as_json(view.model_copy(update={"cause": cause, "residuals": residuals, "guidance": guidance}))


def _for_customer(step: StepView) -> StepView:
    # A tool's own refusal, such as "sold out", is meant for the user. Any other message may be an exception's.
    message = without_json(step.message) if step.refused else ""
    # The values that a call would overwrite are for its approver, and may be another customer's.
    approval = step.approval and step.approval.model_copy(update={"current": None})
    # A graph's own question is written for its user, and may have a link with a token. A call's secrets are masked.
    if approval and approval.tool not in {INTERRUPT, KEEP_THE_REST}:
        approval = approval.model_copy(update={"args": step.args})
    # A result may have more than the agent has told the user, such as an artifact, or what a node has fetched.
    return step.model_copy(
        update={"message": message, "approval": approval, "result": None, "returned": "", "subjects": ()}
    )


def empty_report(saga_id: str) -> SagaReport:
    """Stands for the report of a saga that was not asked for one, or has not answered."""
    return SagaReport(id=saga_id, state=SagaState.OPEN)


def step_views(
    tools: Toolset, recorded: Iterable[RecordedStep], report: SagaReport, attempts: Mapping[int, int]
) -> tuple[StepView, ...]:
    """Build the step views from a saga's histories and its report, which adds waiting approvals and lock waits."""
    in_history = {step.no: step for step in recorded}
    in_report = {step.no: step for step in report.steps}
    lock_waits = {wait.step_no: wait.redacted() for wait in report.lock_waits}
    # No history shows that a call is being recovered.
    pending = {call.step_no: call for call in report.pending if call.is_recovery}
    last_no = max([*in_history, *in_report], default=0)
    approvals = _approvals_by_step(report, last_no)
    calls = approvals | in_report | in_history

    views: list[StepView] = []
    for no in sorted(calls):
        # Each source overrides the earlier ones. The history has a step only once its call was scheduled.
        view = StepView(no=no, tool=calls[no].tool, attempts=attempts.get(no, 1))
        if tool := tools.find(view.tool):
            view = view.model_copy(update={"effect": tool.effect, "undo": UndoView(how=describe_undo(tool))})
        if no in approvals:
            view = _with_approval(view, approvals[no])
        if no in in_history:
            view = _with_history(view, in_history[no], tools)
        if no in in_report:
            view = _with_report(view, in_report[no])
        views.append(
            view.model_copy(update={"lock_wait": lock_waits.get(no), "pending": pending.get(no, view.pending)})
        )
    return tuple(views)


def _approvals_by_step(report: SagaReport, last_no: int) -> dict[int, ApprovalRequest]:
    """Return the approvals for which a saga waits, by the number of the step at which each is shown."""
    unmatched = {request.id: request for request in report.approvals}
    by_step: dict[int, ApprovalRequest] = {}
    for step in report.steps:
        if request := unmatched.pop(f"{report.id}:{step.no}", None):
            by_step[step.no] = request
    # An application's call becomes a step only after its approval. Until then it is shown after the last step.
    by_step.update(enumerate(unmatched.values(), start=last_no + 1))
    return by_step


def _with_approval(view: StepView, approval: ApprovalRequest) -> StepView:
    shown = {"rule": approval.rule, "args": without_secrets(approval.args), "money": str(approval.cost or "")}
    return view.model_copy(update={"approval": approval, **shown})


def _with_history(view: StepView, recorded: RecordedStep, tools: Toolset) -> StepView:
    # Once an undo has begun, the step's message and its ``pending`` are about that undo.
    undo_has_begun = bool(recorded.undo_no)
    undo_times = {"started": recorded.undo_started, "ended": recorded.undo_ended}
    return view.model_copy(
        update={
            "agent": recorded.call.agent,
            "rule": recorded.call.rule,
            "args": without_secrets(recorded.args),
            "result": without_secrets(recorded.result) if recorded.result else None,
            "name": name_of_call(recorded.tool, tools.find(recorded.tool), recorded.args, recorded.result),
            "about": call_in_words(recorded, tools),
            "returned": result_in_words(recorded),
            "message": without_detail(recorded.message),
            "outcome": recorded.outcome if recorded.ended else None,
            "probe": recorded.probe,
            "money": str(amount_of(recorded, tools) or view.money),
            "started": recorded.started,
            "ended": recorded.ended,
            "pending": None if undo_has_begun else recorded.pending,
            "refused": recorded.outcome is CallOutcome.REFUSED and not undo_has_begun,
            "undo": view.undo.as_in(recorded).model_copy(update=undo_times),
        }
    )


def _with_report(view: StepView, report: StepReport) -> StepView:
    """Apply the saga's current state, which its history may lag behind."""
    return view.model_copy(
        update={
            "agent": report.agent,
            "outcome": report.outcome,
            "queued": report.queued,
            "pending": None if report.outcome else view.pending,
            "undo": view.undo.as_in(report),
        }
    )


def is_final(state: SagaState | None) -> bool:
    """Whether a saga has ended."""
    return state is not None and state not in UNFINISHED


def total(usage: Mapping[str, ModelUsage]) -> ModelUsage | None:
    """The usage of all models together."""
    return reduce(ModelUsage.plus, usage.values(), ModelUsage()) if usage else None


def as_json(view: BaseModel) -> JsonObject:
    """A view in JSON's types."""
    return view.model_dump(mode="json")


def without_secrets(value: JsonObject) -> JsonObject:
    """Mask secrets in a step's arguments or result: a provider may have returned one."""
    return {name: masked_json(item, name) for name, item in value.items()}


# What a call is about. Its arguments are often only ids, such as a quote's; earlier results say what those are.


async def referenced_objects(client: Client, saga_id: str, args: JsonObject) -> tuple[ReferencedObjectView, ...]:
    """Return the earlier tool results that introduced the ids in ``args``, following ids transitively; oldest first.

    For ``pay(quote_id="q1")``, that is the result of the call that returned ``q1``, which has the item and its price.
    The results come from tools, never from a model, which could describe one purchase and make another.
    """
    unexplained = _ids(args)
    subjects: list[ReferencedObjectView] = []
    async with aclosing(_steps_backwards(client, saga_id)) as steps:
        while unexplained:
            step = await anext(steps, None)
            if step is None:
                break
            if not step.result:
                continue
            # A result that only repeats an id from its own arguments has not introduced that id.
            introduced = unexplained & (_ids(step.result) - _ids(step.args))
            if introduced:
                subjects.insert(0, ReferencedObjectView(tool=step.tool, result=without_secrets(step.result)))
                unexplained = (unexplained - introduced) | _ids(step.args)
    return tuple(subjects)


def _ids(fields: JsonObject) -> set[tuple[str, str]]:
    """Return the ids among a call's arguments or in its result, each as its kind and its value."""
    ids: set[tuple[str, str]] = set()
    for name, value in fields.items():
        # The kind of ``quote_id`` or ``quote_ids`` is "quote". A field that holds no id has none.
        if kind := kind_of(name):
            values = value if isinstance(value, list) else [value]
            ids.update((kind, str(each)) for each in values)
    return ids


async def _steps_backwards(client: Client, saga_id: str) -> AsyncGenerator[RecordedStep]:
    """Yield the steps of a saga, and then those of the earlier turns of its conversation, newest first."""
    for saga in [saga_id, *await _earlier_sagas(client, saga_id)]:
        if history := await if_found(client.get_workflow_handle(saga).fetch_history()):
            for step in reversed(await recorded_steps(history.events, client.data_converter)):
                yield step


async def _earlier_sagas(client: Client, saga_id: str) -> list[str]:
    """Return the ids that the sagas of the last earlier turns would have, newest first; none outside a conversation."""
    found = parse_turn_id(saga_id)
    if found is None:
        return []
    session, turn = found
    if not await ownership_of_session(client, session):
        # The id only looks like a turn's.
        return []
    earlier_turns = range(turn - 1, 0, -1)[:_EARLIER_TURNS]
    return [turn_id_of(session, number) for number in earlier_turns]


# A model's Markdown as a tree of harmless elements. The page never parses markup, and loads no image.


def as_elements(text: str) -> list[JsonValue]:
    """Parse Markdown into strings and ``[tag, attributes, *children]`` lists. Too long or deep input stays text."""
    if len(text) > _MAX_CHARACTERS:
        return [text]
    tokens = _PARSER.parse(text)
    inlines = [inline for token in tokens for inline in token.children or ()]
    # The tree is built by recursion, which hostile text must not exhaust.
    if any(inline.level > _MAX_DEPTH for inline in inlines):
        return [text]
    for inline in inlines:
        inline.children = None  # Only an image has any: its description, which can be nested without a limit.
    return _children(SyntaxTreeNode(tokens))


def _children(node: SyntaxTreeNode) -> list[JsonValue]:
    return [element for child in node.children for element in _elements(child) if element]


def _elements(node: SyntaxTreeNode) -> list[JsonValue]:
    """Convert one node of Markdown. A link to an unsafe address, such as ``javascript:``, keeps only its text."""
    target = str(node.attrs.get("href", ""))
    element: JsonValue
    match node.type:
        # The address of an image could carry the conversation to another server.
        case "text" | "image":
            element = node.content
        case "code_inline":
            element = ["code", {}, node.content]
        case "fence" | "code_block":
            element = ["pre", {"tabindex": 0}, node.content]
        case "link" if target.startswith(("https://", "http://", "mailto:")):
            element = [
                "a",
                {"href": target, "title": target, "rel": "noreferrer", "target": "_blank"},
                *_children(node),
            ]
        case "link" | "inline":
            return _children(node)
        case "heading":
            element = ["h2", {}, *_children(node)]
        case "ordered_list":
            element = ["ol", {"start": node.attrs.get("start", 1)}, *_children(node)]
        case _:
            element = [node.tag, {}, *_children(node)]
    return [element]
