"""A saga's facts: how it has ended, what has failed, and where its money is.

``facts_of`` is a pure function of the saga's record. The overview, the lists, a batch's page and a revocation's report
all add up what it returns, and so they agree. ``fact_rows.py`` stores the facts for SQL to add up.
"""

import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Annotated, Literal, get_args

from pydantic import Field

from countermand.saga.history.runs import ClosedSaga, MoneyDeclaration
from countermand.saga.ledger.steps import RecordedStep, amounts_by_step
from countermand.saga.model.earlier_releases import queue_of_record
from countermand.saga.model.errors import ToolUnavailable
from countermand.saga.model.exception_formatting import as_one_line, in_plain_words, without_detail, without_json
from countermand.saga.model.masking import masked
from countermand.saga.model.reports import UNDONE, CauseKind, ResidualStatus, SagaState
from countermand.saga.model.serialization import leaves_in
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import CallOutcome, FrozenModel, StoredModel
from countermand.saga.records.leftovers import leaves_only_traces
from countermand.saga.records.money import MoneyStep, SagaMoney, money_of

type Ending = SagaState | Literal["no_effect", "undeclared", "revoked"]
"""A saga's state, or one of the endings that an operator would not recognize by theirs."""

_STATES: dict[str, frozenset[SagaState]] = {
    "no_effect": frozenset({SagaState.COMMITTED}),
    "undeclared": frozenset({SagaState.COMMITTED}),
    "revoked": UNDONE,
}

ENDINGS: tuple[str, ...] = (*SagaState, *_STATES)

FailureId = Annotated[str, Field(pattern=r"^[0-9a-f]{12}$")]

type FailedPart = Literal["call", "undo"]

FAILED_PARTS: tuple[FailedPart, ...] = get_args(FailedPart.__value__)

_OF_THE_RUN = ("options", "request", "answer", "repeated", "thread", "build", "four_eyes", "said")
"""The fields that describe a saga's run. Resuming the run replaces them, but a revocation does not."""

_UNDO_HAS_FAILED = {ResidualStatus.FAILED, ResidualStatus.RETRYING, ResidualStatus.CONFLICT}

_NUMBERED = re.compile(r"[\w-]*\d[\w.-]*")
"""A word with a digit, such as a request's id or a time."""

_LONGEST_REQUEST = 200


class Failure(FrozenModel):
    """A call that has failed, or an undo whose last attempt has.

    Attributes:
        id: Equal for all failures of one tool that have the same cause. It reveals neither.
        of: Which of the two it is.
        tool: Empty if the saga has failed for another reason, such as its model.
        step_no: The step, if there is one.
        message: The cause, for operators.
    """

    id: str
    of: FailedPart
    tool: str
    step_no: int | None
    message: str

    def counted(self, sagas: int) -> CauseCount:
        """The cause of this failure, as that of a number of sagas."""
        return CauseCount(id=self.id, of=self.of, tool=self.tool, message=self.message, sagas=sagas)


class CauseCount(FrozenModel):
    """The number of sagas that have failures with one cause.

    Attributes:
        id: That of the ``Failure``.
        of: Whether calls have failed, or undos.
        tool: Empty if the sagas have failed for another reason, such as their model.
        message: That of one of the failures.
        sagas: How many have one.
    """

    id: str
    of: FailedPart
    tool: str
    message: str
    sagas: int


class SagaFacts(StoredModel):
    """What is counted of a saga.

    Attributes:
        ending: How it has ended so far.
        said: The beginning of its request, if it has one in words.
        failures: In the order in which they have happened.
        money: Its money.
        lacks_tool: A tool that may move money, and that neither the record nor this process knows.
    """

    ending: Ending
    said: str = ""
    failures: tuple[Failure, ...] = ()
    money: SagaMoney = SagaMoney()
    lacks_tool: str | None = None


def states_of(ending: Ending) -> frozenset[SagaState]:
    """The states that a saga with this ending can have."""
    return _STATES.get(ending) or frozenset({SagaState(ending)})


def merged(versions: Sequence[ClosedSaga]) -> ClosedSaga:
    """Combine a saga's versions, given oldest first, into its present state."""
    # A later workflow may have taken over only some of the steps. So each step comes from the last version that has it.
    steps = {step.name: step for version in versions for step in version.steps}
    run = next((version for version in reversed(versions) if version.is_resumed), versions[0])
    original = {field: getattr(run, field) for field in _OF_THE_RUN}
    original["started"] = versions[0].started
    original["task_queue"] = queue_of_record(versions[0].task_queue, versions[0].first_call)
    original["money_tools"] = {name: declared for each in versions for name, declared in each.money_tools.items()}
    return versions[-1].model_copy(update={**original, "steps": tuple(steps[name] for name in sorted(steps))})


def facts_of(versions: Sequence[ClosedSaga], tools: Toolset, pseudonym: Callable[[str], str]) -> SagaFacts:
    """Derive a saga's facts from the versions of its record, given oldest first.

    ``tools`` are asked only for what a revocation has left, and for what a record of 0.7 or earlier lacks.
    ``pseudonym`` makes the ids of the failures.
    """
    saga = merged(versions)

    def failure(of: FailedPart, tool: str, step_no: int | None, message: str) -> Failure:
        message = as_one_line(without_json(in_plain_words(message)))
        message = message.removeprefix(f"{tool}: ").removeprefix(f"{ToolUnavailable.__name__}: ")
        steps = [step for step in saga.steps if step.tool == tool and step_no in {None, step.no}]
        cause = reason_of(_without_values(message, steps))
        return Failure(id=pseudonym(f"{of} {tool} {cause}")[:12], of=of, tool=tool, step_no=step_no, message=message)

    failed_calls = [failure("call", *call) for call in _failed_calls(versions)]
    failed_undos = [failure("undo", step.tool, step.no, step.message) for step in _failed_undos(saga)]
    residuals = {residual.step_no for residual in saga.residuals}
    ending = "revoked" if leaves_only_traces(saga, tools) else ending_of(saga)
    facts = facts_so_far(ending, saga.steps, residuals, tools, saga.said, declared=saga.money_tools)
    return facts.model_copy(update={"failures": (*failed_calls, *failed_undos)})


def facts_so_far(
    ending: Ending,
    steps: Sequence[RecordedStep],
    residuals: Collection[int],
    tools: Toolset,
    said: str,
    *,
    declared: Mapping[str, MoneyDeclaration | None],
) -> SagaFacts:
    """The facts without the failures, which a saga tells only when it seals its record."""
    amounts = amounts_by_step(steps)
    # Any other step has moved no money. Looking up its tool could import the application.
    candidates = [
        step
        for step in steps
        if step.no in amounts or (step.result is None and step.outcome is not CallOutcome.REFUSED)
    ]
    declared = {**money_declarations([step for step in candidates if step.tool not in declared], tools), **declared}
    moves: list[MoneyStep] = []
    lacks_tool = None
    for step in candidates:
        if step.tool not in declared:
            lacks_tool = step.tool if step.no in amounts or step.in_effect else lacks_tool
        elif money := declared[step.tool]:
            report = step.report(may_be_running=ending == SagaState.OPEN)
            moves.append(MoneyStep(report, money.move, amounts.get(step.no, {}).get(money.field)))

    total = money_of(moves, residuals)
    if lacks_tool:
        total = total.model_copy(update={"is_incomplete": True})
    return SagaFacts(ending=ending, said=masked(said)[:_LONGEST_REQUEST], money=total, lacks_tool=lacks_tool)


def money_declarations(steps: Sequence[RecordedStep], tools: Toolset) -> dict[str, MoneyDeclaration | None]:
    """What the steps' tools declare about money. A tool that is not among ``tools`` is left out."""
    found = {step.tool: tool for step in steps if (tool := tools.find(step.tool))}
    return {name: tool.money and MoneyDeclaration(tool.money, tool.money_fields[0]) for name, tool in found.items()}


def ending_of(saga: ClosedSaga) -> Ending:
    """How a saga has ended."""
    if saga.state is SagaState.COMPENSATED and saga.cause and saga.cause.kind is CauseKind.REVOKED:
        return "revoked"
    if saga.state is SagaState.COMMITTED and not any(step.in_effect for step in saga.steps):
        return "undeclared" if saga.first_call.undeclared else "no_effect"
    return saga.state


def reason_of(message: str) -> str:
    """A message without its ids and times, so that it is equal for sagas that fail for one reason."""
    return _NUMBERED.sub("…", as_one_line(without_detail(message)))


def _without_values(message: str, steps: Sequence[RecordedStep]) -> str:
    """Remove what a message quotes of its call, such as the host name in "ada.example.dev is taken"."""
    values = {value for step in steps for _, value in leaves_in(step.args) if isinstance(value, str) and value}
    for value in sorted((value for value in values if value in message), key=lambda value: (-len(value), value)):
        message = re.sub(rf"(?<!\w){re.escape(value)}(?!\w)", "…", message)
    return message


def _failed_calls(versions: Sequence[ClosedSaga]) -> Iterator[tuple[str, int | None, str]]:
    """Yield the tool, the step and the message of each failed call; and the saga's cause, unless it is one of them."""
    calls = {(call.tool, call.step_no): call.message for version in versions for call in version.failed_calls}
    yield from ((tool, step_no, message) for (tool, step_no), message in calls.items())

    # Only the saga's own workflow may know the tool. A revocation replaces the cause, and is no failure.
    cause = next((each.cause for each in versions if each.cause and each.cause.kind is not CauseKind.REVOKED), None)
    blamed = next((version.failed_tool for version in versions if version.failed_tool), "")
    if cause and all(tool != blamed for tool, _ in calls):
        yield blamed, cause.step_no, cause.message


def _failed_undos(saga: ClosedSaga) -> list[RecordedStep]:
    """The steps whose undo has failed, and that no operator has left as they are."""
    failing = {(each.step_no, each.tool) for each in saga.residuals if each.status in _UNDO_HAS_FAILED}
    steps = [step for step in saga.steps if step.name in failing and step.message and not step.is_left]
    return sorted(steps, key=lambda step: step.undo_no or 0)
