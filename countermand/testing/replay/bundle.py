"""A bundle: a conversation in one readable file, with what each message has made the model and the tools do."""

import os
from pathlib import Path
from typing import Annotated, Literal, Self, cast

from langchain_core.messages import ToolMessage
from pydantic import AfterValidator, Field, JsonValue

from countermand._files import reading_file
from countermand.agents.langgraph.transaction.run_recorder import (
    RecordedModelCall,
    RecordedToolCall,
    for_recording,
)
from countermand.runtime.earlier_releases.bundles import upgraded_bundle
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.activity_inputs import StepInput, UndoInput
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.exception_formatting import as_one_line
from countermand.saga.model.masking import masked_start, without_keys
from countermand.saga.model.policy import Money
from countermand.saga.model.reports import CauseKind, CompensationStatus, SagaState
from countermand.saga.model.serialization import EXACT_VALUE, load, violation
from countermand.saga.model.types import ANONYMOUS, CallOutcome, FrozenModel, JsonObject, Principal
from countermand.testing.generated_values import GeneratedValueMap
from countermand.tools.adapters.result_serialization import UntypedResult

CONTAINS = (
    "The user's input and thread, the run's context, the model's answers, and the arguments and results of tools. "
    "Card numbers, keys of known formats, and secrets under their usual names are masked. Personal data is not."
)

Undo = Literal["none", "done", "nothing to undo", "unclear", "failed"]
_UNDOS: dict[CompensationStatus, Undo] = {
    CompensationStatus.NONE: "none",
    CompensationStatus.DONE: "done",
    CompensationStatus.NOOP: "nothing to undo",
    CompensationStatus.UNCLEAR: "unclear",
}


class BundleInvalid(CountermandError):
    """A file is not a bundle that can be run; the message names the file and the reason, in one line."""


def _check_value[T](value: T) -> T:
    """Reject what a saga would refuse: a value that JSON can't carry exactly, or that is nested too deeply."""
    if why := violation(cast("JsonValue", value)):
        raise ValueError(why)
    return value


def _check_response(call: RecordedModelCall) -> RecordedModelCall:
    if call.error is None:
        try:
            response = GeneratedValueMap().apply_to_response(cast("JsonObject", call.answer))
        except ValueError, TypeError, LookupError, AttributeError:
            raise ValueError("neither an answer of a model nor an error") from None
        _check_value(response.usage_metadata)
    return call


def _check_result(call: RecordedToolCall) -> RecordedToolCall:
    try:
        if call.message is not None:
            ToolMessage.model_validate(call.message | {"tool_call_id": ""})
        elif call.error is None:
            load(UntypedResult, call.result or {})
    except ValueError, TypeError, LookupError:
        raise ValueError("neither a result of a tool nor an error") from None
    return call


def _check_lookup(lookup: BundledLookup) -> BundledLookup:
    if (lookup.kind, lookup.price, lookup.error) == ("price", None, None):
        raise ValueError("neither a price nor an error")
    return lookup


class BundledStep(FrozenModel):
    """A saga's step as a bundle stores it. An undo that is still being retried counts as ``failed``.

    Attributes:
        is_reversible: Whether a rollback right after it would undo it: it has had an effect, before any pivot.
    """

    tool: str
    args: Annotated[JsonObject, AfterValidator(_check_value)]
    outcome: CallOutcome
    undo: Undo
    result: Annotated[JsonObject | None, AfterValidator(_check_value)] = None
    message: str = ""
    is_reversible: bool = False

    @classmethod
    def of(cls, step: RecordedStep, *, is_reversible: bool) -> Self:
        """Convert a recorded step, dropping its keys and times and masking its secrets."""
        result = step.result
        if result is not None:
            # This field is an encoded copy of the result with its Python types. Secrets in it could not be masked.
            result = {name: value for name, value in result.items() if name != EXACT_VALUE}
        fields = cast("JsonObject", for_recording({"args": step.args, "result": result, "message": step.message}))
        undo = _UNDOS.get(step.compensation, "failed")
        return cls.model_validate(
            {"tool": step.tool, "outcome": step.outcome, "undo": undo, "is_reversible": is_reversible, **fields}
        )


LOOKUP_INPUTS = {"price": StepInput, "owns": StepInput, "read": StepInput, "undoable": UndoInput}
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
    def of(cls, tool: str, kind: str, given: StepInput | UndoInput) -> Self:
        """Describe a lookup by its activity's input, without an answer."""
        return cls.model_validate({"tool": tool, "kind": kind, "args": for_recording(given.args)})

    def is_retried_by(self, later: Self) -> bool:
        """Whether this lookup has failed without a refusal, and a later one asks the same."""
        is_same = (self.tool, self.kind, self.args) == (later.tool, later.kind, later.args)
        return is_same and self.error is not None and not self.is_refusal


class BundledSaga(FrozenModel):
    """A saga's steps and its ending. ``message`` describes the ``cause`` of a saga that has not committed."""

    state: SagaState
    cause: CauseKind | None = None
    message: str = ""
    steps: tuple[BundledStep, ...] = ()
    lookups: tuple[Annotated[BundledLookup, AfterValidator(_check_lookup)], ...] = ()


class BundledAnswer(FrozenModel):
    """A person's answer, which a replay gives only to the same question.

    Attributes:
        question: As in ``RecordedQuestion.value``. In a scripted conversation it is None, and fits any question.
        answer: The resume value; None if the question was left open.
    """

    question: JsonValue = None
    answer: JsonValue = None


class BundledMessage(FrozenModel):
    """What a user has sent, and all that the graph has done until it waited for that user again.

    Attributes:
        input: The graph's input.
        answers: In place of an input, the answers to the graph's own interrupts, and an ``update`` of its state.
        continuations: How often the graph was run again without an input, as after a breakpoint.
        approvals: The calls that have asked for an approval, with the decisions.
        questions: The graph's own interrupts at which it has stopped.
        reply: As in ``RecordedRun``, like the ``error``.
        sagas: The sagas for which this was the last message.
        state_changes: How the providers' state differs from that before the first message. A recording can't know
            that, so it is None until a replay with a state has passed.
    """

    input: JsonValue = None
    answers: tuple[BundledAnswer, ...] = ()
    update: JsonValue = None
    configurable: JsonObject = Field(default={})
    context: JsonValue = None
    continuations: int = Field(default=0, ge=0, le=10_000)
    approvals: tuple[BundledAnswer, ...] = ()
    model_calls: tuple[Annotated[RecordedModelCall, AfterValidator(_check_response)], ...] = ()
    tool_calls: tuple[Annotated[RecordedToolCall, AfterValidator(_check_result)], ...] = ()
    questions: tuple[JsonValue, ...] = ()
    reply: JsonValue = None
    error: str = ""
    sagas: tuple[BundledSaga, ...] = ()
    state_changes: tuple[str, ...] | None = None

    @property
    def steps(self) -> list[BundledStep]:
        """The steps of its sagas."""
        return [step for saga in self.sagas for step in saga.steps]

    @property
    def title(self) -> str:
        """The beginning of what the user has sent, in one line."""
        match self.input:
            case {"messages": [*_, {"content": sent}]} | {"messages": [*_, sent] | {"content": sent} | sent}:
                pass
            case _:
                sent = self.answers[0].answer if self.answers else self.input
        return repr(masked_start(sent, 100)) if isinstance(sent, str) else masked_start(repr(sent), 100)


class ReplayBundle(FrozenModel):
    """A conversation with a graph.

    Attributes:
        format: The version of these fields.
        contains: A note for the person who reads the file.
        graph: The graph, as ``--graph`` named it. It is never imported, since stored data must not choose code.
        served: Whether the graph gets chat messages as its input, as it does on a worker.
        part_of_graph: The undeclared tools that have no recorded results, since they steer the graph or call tools.
    """

    format: Literal[2]
    contains: str = ""
    graph: str = ""
    served: bool = False
    principal: Principal = ANONYMOUS
    part_of_graph: tuple[str, ...] = ()
    messages: tuple[BundledMessage, ...] = Field(min_length=1)

    @property
    def sagas(self) -> list[BundledSaga]:
        """The sagas of all messages."""
        return [saga for message in self.messages for saga in message.sagas]

    @property
    def steps(self) -> list[BundledStep]:
        """The steps of all messages. Faults and reports number them from 1."""
        return [step for message in self.messages for step in message.steps]

    @property
    def model_calls(self) -> list[RecordedModelCall]:
        """The model calls of all messages."""
        return [call for message in self.messages for call in message.model_calls]

    @property
    def tools_in_graph(self) -> set[str]:
        """The tools with a recorded result. Only their steps have that of a worker's, queued or pending call."""
        return {call.tool for message in self.messages for call in message.tool_calls}

    @property
    def without_commands(self) -> set[str]:
        """The tools that steer the graph, and whose ``Command`` an earlier release has not recorded."""
        return set(self.part_of_graph) - self.tools_in_graph - {step.tool for step in self.steps}

    @property
    def tools(self) -> set[str]:
        """The names of the tools that were called."""
        names = {call.tool for saga in self.sagas for call in (*saga.steps, *saga.lookups)}
        return names.union(self.tools_in_graph, self.part_of_graph)

    def save(self, path: Path) -> None:
        """Write the bundle as indented JSON."""
        # Keys are masked again here, since an earlier release may have recorded the runs without their formats.
        checked = self.model_validate(_without_keys(self.model_dump(mode="json")))
        # Under ``pytest -n``, another process may be reading the file.
        draft = path.with_name(f".{path.name}.{os.getpid()}")
        draft.write_text(checked.model_dump_json(indent=2, exclude_defaults=True) + "\n", "utf-8")
        draft.replace(path)


def writes_in(path: str | Path) -> list[str]:
    """Name the writes of a bundle that a rollback would undo, such as ``2-book_hotel``, to parametrize a test.

    Args:
        path: A bundle from ``countermand replay record``.

    Raises:
        CountermandError: The file is not a bundle.
    """
    steps = enumerate(load_bundle(Path(path)).steps, start=1)
    return [f"{number}-{step.tool}" for number, step in steps if step.is_reversible]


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
        bundle = ReplayBundle.model_validate_json(upgraded_bundle(path.read_text("utf-8")))
    for index, message in enumerate(bundle.messages):
        if message.input is None and not message.answers:
            raise _invalid(f"{name}: messages.{index}: neither an input nor an answer")
    return bundle


def _invalid(problem: str) -> BundleInvalid:
    return BundleInvalid(f"{as_one_line(problem)}. 'countermand replay record' writes a bundle")
