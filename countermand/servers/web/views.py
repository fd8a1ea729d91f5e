"""What pages show of a saga: its steps, each with its undo, its money and the reason it was allowed."""

import re
from collections.abc import AsyncGenerator, Iterable, Mapping
from contextlib import aclosing
from datetime import datetime
from functools import reduce

from markdown_it import MarkdownIt
from markdown_it.tree import SyntaxTreeNode
from pydantic import BaseModel, Field, JsonValue
from temporalio.client import Client

from countermand.agents.context.messages import Withdrawn
from countermand.saga.history.requests import if_found
from countermand.saga.history.steps import RecordedStep, recorded_steps
from countermand.saga.model.ids import without_execution
from countermand.saga.model.masking import masked_json
from countermand.saga.model.reports import (
    UNFINISHED,
    ApprovalRequest,
    Cause,
    Compensation,
    LockWait,
    PendingStep,
    Residual,
    SagaReport,
    SagaState,
    StepReport,
)
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import Effect, Frozen, JsonObject, Outcome, ProbeAnswer
from countermand.saga.model.usage import Usage
from countermand.saga.model.values import kind_of
from countermand.saga.policy.approvals import describe_undo
from countermand.saga.records.lines import amount_of
from countermand.servers.access.users import owner_of_session

_EARLIER_TURNS = 10

_PARSER = MarkdownIt("commonmark", {"html": False}).enable(["table", "strikethrough"])
_MAX_CHARACTERS, _MAX_DEPTH = 50_000, 20


class UndoView(Frozen):
    """The undo of a step. ``no`` is its place in the rollback, from 1."""

    state: Compensation
    no: int | None
    how: str
    started: datetime | None
    ended: datetime | None
    verified: bool
    vouched_by: str


class Subject(Frozen):
    """An earlier result that says what an id in a call stands for."""

    tool: str
    result: JsonObject


class StepView(Frozen):
    """A step, with its undo. ``outcome`` is None while the call runs or waits for an approval."""

    no: int
    tool: str
    agent: str | None
    rule: str
    effect: Effect | None
    args: JsonObject
    result: JsonObject | None
    message: str
    outcome: Outcome | None
    attempts: int
    probe: ProbeAnswer | None
    money: str
    started: datetime | None
    ended: datetime | None
    undo: UndoView
    approval: ApprovalRequest | None = None
    lock_wait: LockWait | None = None
    pending: PendingStep | None = None
    queued: bool = False
    subjects: tuple[Subject, ...] = ()
    refused: bool = Field(default=False, exclude=True, description="Whether ``message`` is a tool's own refusal.")


class SagaView(Frozen):
    """A saga as pages show it, ``running`` until it has a final state. The last fields are set for turns only."""

    id: str
    state: SagaState | None
    running: bool
    cause: Cause | None
    cancelled: bool
    steps: tuple[StepView, ...]
    residuals: tuple[Residual, ...]
    started: datetime | None
    ended: datetime | None
    summary: str = ""
    transaction: str = Field(default="", description="The id of the turn's saga, if that can span several turns.")
    said: str = ""
    withdrawn: Withdrawn | None = None
    by: str | None = None
    text: str = ""
    answer: tuple[JsonValue, ...] = ()
    ending: str = ""
    usage: Usage | None = None

    def shown(self, *, with_errors: bool) -> JsonObject:
        """Return the view as JSON values. Without ``with_errors``, as for customers, exception texts are removed."""
        if with_errors:
            return as_json(self)
        plain = {
            "cause": self.cause and self.cause.for_customer(self.transaction or self.id),
            "residuals": tuple(residual.for_customer() for residual in self.residuals),
            "steps": tuple(step if step.refused else step.model_copy(update={"message": ""}) for step in self.steps),
        }
        return as_json(self.model_copy(update=plain))


def step_views(
    tools: Toolset, recorded: Iterable[RecordedStep], report: SagaReport | None, attempts: Mapping[int, int]
) -> tuple[StepView, ...]:
    """Build the step views from a saga's histories and its report, which adds waiting approvals and lock waits."""
    by_no = {step.no: step for step in recorded}
    reported = {step.no: step for step in report.steps} if report else {}
    waiting = {request.id: request for request in report.approvals} if report else {}
    lock_waits = {wait.step_no: wait.redacted() for wait in report.lock_waits} if report else {}
    asks = {no: waiting.pop(without_execution(step.key), None) for no, step in reported.items()}
    # An application's call becomes a step only after its approval.
    asks.update(enumerate(waiting.values(), start=max([0, *by_no, *reported]) + 1))
    views = (
        _step_view(tools, no, by_no.get(no), reported.get(no), asks.get(no), attempts=attempts.get(no, 1))
        for no in sorted(by_no.keys() | asks.keys())
    )
    return tuple(view.model_copy(update={"lock_wait": lock_waits.get(view.no)}) for view in views)


def _step_view(
    tools: Toolset,
    no: int,
    recorded: RecordedStep | None,
    report: StepReport | None,
    approval: ApprovalRequest | None,
    *,
    attempts: int,
) -> StepView:
    name = next((source.tool for source in (recorded, report, approval) if source), "")
    tool = tools.find(name)
    result = recorded.result if recorded else None
    return StepView(
        no=no,
        tool=name,
        agent=recorded.call.agent if recorded else report.agent if report else None,
        rule=recorded.call.rule if recorded else approval.rule if approval else "",
        effect=tool.effect if tool else None,
        args=without_secrets(recorded.args if recorded else approval.args if approval else {}),
        result=without_secrets(result) if result else None,
        message=recorded.message if recorded else "",
        outcome=report.outcome if report else recorded.outcome if recorded and recorded.ended else None,
        attempts=attempts,
        probe=recorded.probe if recorded else None,
        money=str((recorded and amount_of(recorded, tools)) or (approval and approval.cost) or ""),
        started=recorded.started if recorded else None,
        ended=recorded.ended if recorded else None,
        undo=_undo_view(tool, recorded, report),
        approval=approval,
        pending=recorded.pending if recorded and not recorded.undo_no and not (report and report.outcome) else None,
        queued=report is not None and report.queued,
        refused=recorded is not None and recorded.outcome is Outcome.REFUSED and not recorded.undo_no,
    )


def _undo_view(tool: AnyTool | None, recorded: RecordedStep | None, report: StepReport | None) -> UndoView:
    newest = report or recorded
    return UndoView(
        state=newest.compensation if newest else Compensation.NONE,
        no=newest.undo_no if newest else None,
        how=describe_undo(tool) if tool else "",
        started=recorded.undo_started if recorded else None,
        ended=recorded.undo_ended if recorded else None,
        verified=newest is not None and newest.verified,
        vouched_by=newest.vouched_by if newest else "",
    )


def is_final(state: SagaState | None) -> bool:
    """Whether a saga has ended."""
    return state is not None and state not in UNFINISHED


def total(usage: Mapping[str, Usage]) -> Usage | None:
    """The usage of all models together."""
    return reduce(Usage.plus, usage.values(), Usage()) if usage else None


def as_json(view: BaseModel) -> JsonObject:
    """A view in JSON's types."""
    return view.model_dump(mode="json")


def without_secrets(value: JsonObject) -> JsonObject:
    """Mask secrets in a step's arguments or result: a provider may have returned one."""
    return {name: masked_json(item, name) for name, item in value.items()}


# What a call is about. Its arguments are often only ids, such as a quote's; earlier results say what those are.


async def subjects_of(client: Client, saga_id: str, args: JsonObject) -> tuple[Subject, ...]:
    """Return the earlier tool results that introduced the ids in ``args``, following ids transitively; oldest first.

    They come from tools, never from a model, which could describe one purchase and make another.
    """
    wanted, subjects = _ids(args), list[Subject]()
    async with aclosing(_steps_backwards(client, saga_id)) as steps:
        while wanted and (step := await anext(steps, None)):
            if step.result and (introduced := wanted & (_ids(step.result) - _ids(step.args))):
                subjects.insert(0, Subject(tool=step.tool, result=without_secrets(step.result)))
                wanted = (wanted - introduced) | _ids(step.args)
    return tuple(subjects)


def _ids(fields: JsonObject) -> set[tuple[str, str]]:
    return {
        (kind, str(id_))
        for name, value in fields.items()
        if (kind := kind_of(name))
        for id_ in (value if isinstance(value, list) else [value])
    }


async def _steps_backwards(client: Client, saga_id: str) -> AsyncGenerator[RecordedStep]:
    """The steps of a saga, and of the earlier turns of its conversation."""
    sagas = [saga_id]
    turn = re.fullmatch(r"(.+)/([ts])(\d+)", saga_id)
    if turn and await owner_of_session(client, turn[1]):
        sagas += [f"{turn[1]}/{turn[2]}{number}" for number in range(int(turn[3]) - 1, 0, -1)[:_EARLIER_TURNS]]
    for saga in sagas:
        if history := await if_found(client.get_workflow_handle(saga).fetch_history()):
            for step in reversed(await recorded_steps(history.events, client.data_converter)):
                yield step


# A model's Markdown as a tree of harmless elements. The page never parses markup, and loads no image.


def as_elements(text: str) -> list[JsonValue]:
    """Parse Markdown into strings and ``[tag, attributes, *children]`` lists. Too long or deep input stays text."""
    tokens = _PARSER.parse(text) if len(text) <= _MAX_CHARACTERS else None
    if tokens is None or any(inline.level > _MAX_DEPTH for token in tokens for inline in token.children or ()):
        return [text]
    for token in tokens:
        for inline in token.children or ():
            inline.children = None  # an image's description, which can be nested without a limit
    return _children(SyntaxTreeNode(tokens))


def _children(node: SyntaxTreeNode) -> list[JsonValue]:
    return [element for child in node.children for element in _elements(child) if element]


def _elements(node: SyntaxTreeNode) -> list[JsonValue]:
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
