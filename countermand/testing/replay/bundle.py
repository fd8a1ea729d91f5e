"""A bundle: the record of a graph's run in one readable file, with its input, its model's responses and its steps."""

from collections.abc import Iterator
from pathlib import Path
from typing import Literal, Self, cast

from langchain_core.messages import ToolMessage
from pydantic import JsonValue
from temporalio.api.common.v1 import Payloads
from temporalio.client import Client
from temporalio.converter import DataConverter

from countermand._files import reading_file
from countermand.agents.chat.workflows.graph_turn import GraphTurn
from countermand.agents.langgraph.transaction.run_recorder import (
    RecordedModelCall,
    RecordedRuns,
    RecordedToolCall,
    for_recording,
)
from countermand.saga.history.steps import RecordedStep, decode, failure_message, scheduled_event_id
from countermand.saga.model.activity_inputs import CONFLICT, REFUSED, ProposedCall, StepInput, UndoInput
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.exception_formatting import as_one_line
from countermand.saga.model.masking import without_keys
from countermand.saga.model.policy import Money
from countermand.saga.model.reports import CauseKind, CompensationStatus, SagaState
from countermand.saga.model.secret_formats import require_detector
from countermand.saga.model.serialization import EXACT_VALUE, load, violation
from countermand.saga.model.types import ANONYMOUS, CallOutcome, FrozenModel, JsonObject, Principal
from countermand.saga.recovery.saga_reader import read_saga
from countermand.testing.generated_values import GeneratedValueMap
from countermand.tools.adapters.result_serialization import UntypedResult

CONTAINS = (
    "The user's input and thread, the run's context, the model's answers, and the arguments and results of tools. "
    "Card numbers, keys of known formats, and secrets under their usual names are masked. Personal data is not."
)

Undo = Literal["none", "done", "nothing to undo", "failed"]
_UNDOS: dict[CompensationStatus, Undo] = {
    CompensationStatus.NONE: "none",
    CompensationStatus.DONE: "done",
    CompensationStatus.NOOP: "nothing to undo",
}


class BundleInvalid(CountermandError):
    """A file is not a bundle that can be run; the message names the file and the reason, in one line."""


class BundledStep(FrozenModel):
    """A saga's step as a bundle stores it. An undo that is still being retried counts as ``failed``."""

    tool: str
    args: JsonObject
    outcome: CallOutcome
    undo: Undo
    result: JsonObject | None = None
    message: str = ""

    @classmethod
    def of(cls, step: RecordedStep) -> Self:
        """Convert a recorded step, dropping its keys and times and masking its secrets."""
        result = step.result
        if result is not None:
            # This field is an encoded copy of the result with its Python types. Secrets in it could not be masked.
            result = {name: value for name, value in result.items() if name != EXACT_VALUE}
        masked = cast("JsonObject", for_recording({"args": step.args, "result": result, "message": step.message}))
        undo = _UNDOS.get(step.compensation, "failed")
        return cls.model_validate({"tool": step.tool, "outcome": step.outcome, "undo": undo, **masked})


LOOKUP_INPUTS = {"price": ProposedCall, "owns": ProposedCall, "read": StepInput, "undoable": UndoInput}
"""The input of each kind of lookup. The type of a lookup's activity is ``<tool>.<kind>``."""


class BundledLookup(FrozenModel):
    """What a saga has asked a tool before a call or an undo. A call that the answer has stopped has no step.

    Attributes:
        kind: The call's price, whether the user owns its ids, or the object that it updates, which is not recorded;
            or whether it may still be undone, where a refusal means no.
        args: The call's arguments.
        price: The answer of ``price``.
        is_owner: The answer of ``owns``.
        error: Why it has no answer, as for an object that does not exist.
        is_refusal: Whether that error was a refusal, whose text the model gets to read.
    """

    tool: str
    kind: Literal["price", "owns", "read", "undoable"]
    args: JsonValue
    price: Money | None = None
    is_owner: bool = False
    error: str | None = None
    is_refusal: bool = False

    @classmethod
    def of(cls, tool: str, kind: str, given: ProposedCall | StepInput | UndoInput) -> Self:
        """Describe a lookup by its activity's input, without an answer."""
        return cls.model_validate({"tool": tool, "kind": kind, "args": for_recording(given.args)})

    def is_retried_by(self, later: Self) -> bool:
        """Whether this lookup has failed without a refusal, and a later one asks the same."""
        is_same = (self.tool, self.kind, self.args) == (later.tool, later.kind, later.args)
        return is_same and self.error is not None and not self.is_refusal


class ReplayBundle(FrozenModel):
    """The recorded inputs and actions of a graph in one saga. A replay compares ``steps``, ``state`` and ``cause``.

    Attributes:
        format: The version of these fields. A file omits it while it is 1, as it omits all defaults.
        contains: A note for the person who reads the file.
        graph: The graph, as ``--graph`` named it. It is never imported, since stored data must not choose code.
        served: Whether a worker ran the graph, which then got chat messages as its input.
    """

    format: Literal[1] = 1
    contains: str = ""
    graph: str = ""
    saga: str
    state: SagaState
    cause: CauseKind | None = None
    message: str = ""
    served: bool = False
    principal: Principal = ANONYMOUS
    steps: tuple[BundledStep, ...]
    lookups: tuple[BundledLookup, ...] = ()
    runs: RecordedRuns

    @property
    def tools(self) -> set[str]:
        """The names of the tools that were called.

        A tool that steers the graph, such as a handoff, has no recorded result, and is named only in ``part_of_graph``.
        """
        names = set(self.runs.part_of_graph)
        names.update(step.tool for step in self.steps)
        names.update(call.tool for call in self.runs.tool_calls)
        return names

    def save(self, path: Path) -> None:
        """Write the bundle as indented JSON. Raises ``ExtraMissing`` without the extra ``secrets``."""
        require_detector()
        # Keys are masked again here, since the process that has recorded the runs may lack that extra.
        checked = self.model_validate(_without_keys(self.model_dump(mode="json")))
        path.write_text(checked.model_dump_json(indent=2, exclude_defaults=True) + "\n", "utf-8")


def _without_keys(value: JsonValue) -> JsonValue:
    """Mask API keys of known formats, wherever they are in a JSON value."""
    match value:
        case dict():
            shown = {without_keys(name): _without_keys(item) for name, item in value.items()}
            if shown != value:
                # The exact form of a result is encoded, so a secret in it can't be masked.
                shown.pop(EXACT_VALUE, None)
            return shown
        case list():
            return [_without_keys(item) for item in value]
        case str():
            return without_keys(value)
        case _:
            return value


async def make_bundle(client: Client, saga_id: str, runs: RecordedRuns, graph: str = "") -> ReplayBundle:
    """The bundle of a saga, from its history and its recorded runs. A later revocation is not part of it."""
    saga = await read_saga(client, saga_id)
    steps = [BundledStep.of(step) for step in saga.steps]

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

    workflow = await client.get_workflow_handle(saga_id).describe()
    return ReplayBundle(
        contains=CONTAINS,
        graph=graph,
        saga=saga_id,
        state=state,
        cause=cause.kind if cause else None,
        message=str(for_recording(cause.message)) if cause else "",
        served=workflow.workflow_type == GraphTurn.__name__,
        principal=saga.steps[0].call.principal if saga.steps else ANONYMOUS,
        steps=tuple(steps),
        lookups=tuple(await _lookups(client, saga_id)),
        runs=runs,
    )


async def _lookups(client: Client, saga_id: str) -> list[BundledLookup]:
    """Read a saga's lookups from its history. Of those that an outage has made it repeat, only the last is kept."""
    converter = client.data_converter
    by_event_id: dict[int, BundledLookup] = {}
    answered: list[BundledLookup] = []
    async for event in client.get_workflow_handle(saga_id).fetch_history_events():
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


def load_bundle(path: Path) -> ReplayBundle:
    """Read a bundle, and reject what would otherwise fail in the middle of its run.

    Raises:
        BundleInvalid: The file can't be read, or is not a bundle that can be run.
    """
    name = f"bundle {path}"
    # Reading a pipe or a device might never end.
    if path.exists() and not path.is_file():
        raise _invalid(f"{name}: not a regular file")
    with reading_file(name, _invalid):
        bundle = ReplayBundle.model_validate_json(path.read_text("utf-8"))
    if problem := next(_problems(bundle), None):
        raise _invalid(f"{name}: {problem}")
    return bundle


def _invalid(problem: str) -> BundleInvalid:
    return BundleInvalid(f"{as_one_line(problem)}. 'countermand replay record' writes a bundle")


def _problems(bundle: ReplayBundle) -> Iterator[str]:
    """Yield what a recording can't contain, although its schema allows it. Each text begins with the field."""
    if not bundle.runs.inputs or bundle.runs.inputs[0].state is None:
        yield "runs.inputs: the graph's first input is missing"
    for index, step in enumerate(bundle.steps):
        # A saga refuses values that JSON can't carry exactly, such as huge integers, and values nested too deeply.
        why = violation(step.args) or violation(step.result)
        if why:
            yield f"steps.{index}: {why}"
    for index, lookup in enumerate(bundle.lookups):
        if lookup.kind == "price" and lookup.price is None and lookup.error is None:
            yield f"lookups.{index}: neither a price nor an error"
    for index, model_call in enumerate(bundle.runs.model_calls):
        if not _has_valid_response(model_call):
            yield f"runs.model_calls.{index}: neither an answer of a model nor an error"
    for index, tool_call in enumerate(bundle.runs.tool_calls):
        if not _has_valid_result(tool_call):
            yield f"runs.tool_calls.{index}: neither a result of a tool nor an error"


def _has_valid_response(call: RecordedModelCall) -> bool:
    """Whether a replay could build a response or an error from a recorded model call."""
    if call.answer is None:
        return call.error is not None
    try:
        GeneratedValueMap().apply_to_response(call.answer)
    except (ValueError, TypeError, LookupError, AttributeError):
        return False
    # The usage reaches the saga, whose audit log takes only numbers that JSON carries exactly.
    return violation(call.answer.get("usage_metadata")) is None


def _has_valid_result(call: RecordedToolCall) -> bool:
    """Whether a replay could turn a recorded tool call into a result or an error. This tries to build the result."""
    try:
        if call.message is not None:
            ToolMessage.model_validate(call.message | {"tool_call_id": ""})
        elif call.error is None:
            load(UntypedResult, call.result or {})
    except (ValueError, TypeError, LookupError):
        return False
    return True
