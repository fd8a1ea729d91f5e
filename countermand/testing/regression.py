"""A recorded saga of a graph as a regression test: its bundle, and the run of the current graph against it."""

import inspect
import json
import os
import re
import threading
from collections.abc import Callable, Collection, Generator, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from difflib import unified_diff
from fnmatch import fnmatchcase
from functools import wraps
from itertools import combinations, zip_longest
from pathlib import Path
from typing import Any, Literal, Self, cast
from uuid import UUID

from langchain_core.messages import ToolMessage
from langchain_core.runnables import ensure_config
from langchain_core.tools import BaseTool
from langgraph.store.memory import InMemoryStore
from pydantic import JsonValue, ValidationError
from temporalio import activity
from temporalio.client import Client
from temporalio.worker import ActivityInboundInterceptor, ExecuteActivityInput
from typing_extensions import override

from countermand.agents.calls.caller import blocking
from countermand.agents.calls.langgraph_internals import Graph
from countermand.agents.calls.positions import Position
from countermand.agents.calls.recorder import RecordedRuns, Recorder, ToolCall, for_recording, results_of
from countermand.agents.calls.step import running_tool
from countermand.agents.turn.workflow import GraphTurn
from countermand.application.client import Countermand
from countermand.saga.history.steps import RecordedStep, decode, scheduled_event_id
from countermand.saga.model.activity_inputs import (
    REFUSED,
    STEP_ID,
    PriceInput,
    ProbeOutput,
    StepInput,
    StepOutput,
    UndoInput,
    UndoOutput,
)
from countermand.saga.model.errors import ToolError, ToolRefused
from countermand.saga.model.policy import Money
from countermand.saga.model.reports import CauseKind, Compensation, SagaState
from countermand.saga.model.types import ANONYMOUS, Frozen, JsonObject, Outcome, Principal, ProbeAnswer, StepContext
from countermand.saga.model.values import EXACT_VALUE, load
from countermand.saga.model.wording import as_one_line
from countermand.saga.recovery.sagas import read_saga
from countermand.testing.playing import (
    Conversation,
    NotRecorded,
    RecordedAnswers,
    ToolInterceptor,
    application_of,
    error_of,
    failure,
    final_report,
    input_of,
    instances_of,
    playing,
    replacing,
)
from countermand.testing.replay.bundle import BundleInvalid
from countermand.tools.langchain.results import AnyResults, ExternalResult, as_plain
from countermand.tools.langchain.saga_tool import Invocation

CONTAINS = (
    "The user's input and thread, the run's context, the model's answers, and the arguments and results of tools. "
    "Card numbers, and keys, tokens and passwords under their usual names, are masked. Personal data is not."
)

_AGAIN = "If this is intended, record it again with 'pytest --record-again', which calls the real model and tools."

Undo = Literal["none", "done", "nothing to undo", "failed"]
_UNDOS: dict[Compensation, Undo] = {
    Compensation.NONE: "none",
    Compensation.DONE: "done",
    Compensation.NOOP: "nothing to undo",
}


class BundledStep(Frozen):
    """A saga's step as a bundle stores it. An undo that is still being retried counts as ``failed``."""

    tool: str
    args: JsonObject
    outcome: Outcome
    undo: Undo
    result: JsonObject | None = None
    message: str = ""
    price: Money | None = None

    @classmethod
    def of(cls, step: RecordedStep, price: Money | None) -> Self:
        """Convert a recorded step, dropping its keys and times and masking its secrets."""
        result = step.result and {name: value for name, value in step.result.items() if name != EXACT_VALUE}
        shown = for_recording({"args": step.args, "result": result, "message": step.message})
        given = {"tool": step.tool, "outcome": step.outcome, "undo": _UNDOS.get(step.compensation, "failed")}
        return cls.model_validate(given | cast("JsonObject", shown) | {"price": price})


class GraphBundle(Frozen):
    """The recorded inputs and actions of a graph in one saga. A replay compares ``steps``, ``state`` and ``cause``."""

    contains: str
    saga: str
    state: SagaState
    cause: CauseKind | None = None
    message: str = ""
    served: bool = False
    principal: Principal = ANONYMOUS
    steps: tuple[BundledStep, ...]
    runs: RecordedRuns

    @property
    def tools(self) -> set[str]:
        """The names of the tools that were called."""
        return {*self.runs.part_of_graph, *(call.tool for call in (*self.steps, *self.runs.tool_calls))}

    def save(self, path: Path) -> None:
        """Write it as indented JSON."""
        path.write_text(self.model_dump_json(indent=2, exclude_defaults=True) + "\n", "utf-8")


async def make_bundle(client: Client, saga_id: str, runs: RecordedRuns) -> GraphBundle:
    """The bundle of a saga, from its history and its recorded runs. A later revocation is not part of it."""
    saga, prices = await read_saga(client, saga_id), await _prices(client, saga_id)
    steps = [BundledStep.of(step, prices.get((step.tool, json.dumps(step.args)))) for step in saga.steps]
    state, cause = saga.as_report().state, saga.cause
    if cause and cause.kind is CauseKind.REVOKED:
        state, cause, steps = SagaState.COMMITTED, None, [step.model_copy(update={"undo": "none"}) for step in steps]
    if state is SagaState.COMPENSATING:
        state = SagaState.NEEDS_ATTENTION if any(step.undo == "failed" for step in steps) else SagaState.COMPENSATED
    return GraphBundle(
        contains=CONTAINS,
        saga=saga_id,
        state=state,
        cause=cause and cause.kind,
        message=cause.message if cause else "",
        served=(await client.get_workflow_handle(saga_id).describe()).workflow_type == GraphTurn.__name__,
        principal=saga.steps[0].call.principal if saga.steps else ANONYMOUS,
        steps=tuple(steps),
        runs=runs,
    )


async def _prices(client: Client, saga_id: str) -> dict[tuple[str, str], Money]:
    """The prices that the saga has asked for, by tool and arguments."""
    asked: dict[int, tuple[str, str]] = {}
    prices: dict[tuple[str, str], Money] = {}
    async for event in client.get_workflow_handle(saga_id).fetch_history_events():
        task, answered = event.activity_task_scheduled_event_attributes, event.activity_task_completed_event_attributes
        tool, _, kind = task.activity_type.name.rpartition(".")
        if kind == "price":
            asked[event.event_id] = tool, json.dumps((await decode(client.data_converter, task.input, PriceInput)).args)
        elif answered.result.payloads and (call := asked.get(scheduled_event_id(event))):
            prices[call] = await decode(client.data_converter, answered.result, Money)
    return prices


def source_of_test(bundle: GraphBundle, graph: str, file: Path) -> str:
    """Generate a test that replays the bundle in ``file``. If the saga hit a bug, the test fails until it is fixed."""
    options, notes = "", [f"The recorded saga ended as {bundle.state}{bundle.message and ':'} {bundle.message:.200}"]
    # A node that calls a tool itself ends with the tool's own error if that is refused.
    was_refused = any(step.outcome is Outcome.REFUSED for step in bundle.steps[-1:])
    is_bug = bundle.cause in {CauseKind.ERROR, CauseKind.BUG} and not was_refused
    if is_bug or bundle.state is SagaState.NEEDS_ATTENTION:
        options += f', ending="{SagaState.COMMITTED if is_bug else SagaState.COMPENSATED}"'
        notes.append("This test fails until it ends as 'ending' says. Without that argument, it must end as recorded.")
    if real := sorted({*bundle.runs.part_of_graph}):
        options += f", real={json.dumps(real)}"
        notes.append("The tools in 'real' run, since they steer the graph or call other tools.")
    comments = "".join(f"    # {' '.join(note.split())}\n" for note in notes)
    return (
        '"""Replays a recorded saga with the current graph. It needs no model and no provider."""\n\n\n'
        f"def test_{re.sub(r'[^a-z0-9_]', '_', file.stem.lower().removeprefix('test_'))}(replay):\n{comments}"
        f"    replay({json.dumps(graph)}, {json.dumps(file.name)}{options})\n"
    )


async def _replay_bundle(
    graph: Graph | str,
    path: Path,
    *,
    ending: SagaState | str | None = None,
    real: Collection[str] = (),
    volatile: str = "",
    context: object = None,
    record: bool = False,
) -> None:
    """Run a graph with a bundle's input and model answers, and compare its calls, undos and ending with the bundle.

    It runs ``isolated``, on a new thread and store. The fixture ``replay`` calls it, with a path relative to the test.

    Args:
        graph: A wrapped graph, or its name as ``--graph`` takes it. With a name, importing it needs no API key.
        path: A bundle from ``countermand replay record --pytest``.
        ending: The state that the saga must reach, if not the recorded one. It must still make the recorded calls.
        real: The names of the tools that really run, or patterns such as ``*``. All others answer from the bundle.
        volatile: A regular expression for arguments that change from run to run, such as today's date.
        context: The graph's runtime context, if the recorded JSON is not sufficient.
        record: Call the real model and tools instead, and replace the bundle.

    Raises:
        AssertionError: The run differs; the message shows the first step that does.
        CountermandError: The file is not such a bundle, or the graph is not found.
    """
    if isinstance(real, str):
        raise TypeError(f"real is {real!r}: pass a list of names, such as ['book_*']")
    then, wanted = _load(path), SagaState(ending) if ending else None
    answers, first = RecordedAnswers(then.runs.model_calls, volatile), then.runs.inputs[0]
    player = _Player(then, answers, ["*"] if record else real, is_live=record)
    for pattern in real:
        if not any(fnmatchcase(name, pattern) for name in then.tools):
            raise ValueError(f"real has {pattern!r}, but the bundle's tools are {', '.join(sorted(then.tools))}")
    with ExitStack() as stack:
        stack.enter_context(_placeholder_keys(() if record else {call.provider for call in then.runs.model_calls}))
        sagas, loaded = application_of(graph, served=then.served)
        # Also for a graph without a store: LangGraph's server supplies one.
        loaded = loaded if record and loaded.store else loaded.copy({"store": InMemoryStore()})
        stack.enter_context(player.stand_ins)
        stack.enter_context(nullcontext() if record else answers.answering())
        principal = None if then.principal == ANONYMOUS else then.principal
        conversation = Conversation(loaded, context or first.context, player, principal, player.approves)
        async with playing(sagas, _RecordedProviders(player, sagas)) as client:
            error = now = None
            try:
                await conversation.play(then.runs.inputs)
            except Exception as raised:  # noqa: BLE001 - the recorded run may have raised it, too
                error = raised
            if started := [each.remote.id for each in conversation.transactions if each.remote.started]:
                now = await make_bundle(client, (await final_report(client, started[-1])).id, player.recorded)
    if record and now is not None:
        then = now.model_copy(update={"served": then.served})
        then.save(path)
    missing = player.missing or (answers.missing and f"{answers.missing}\n{_AGAIN}")
    if difference := missing or player.difference(then, now, wanted, error):
        raise AssertionError(f"{path.name}: {difference}") from error


replay_bundle = blocking(_replay_bundle)


def _load(path: Path) -> GraphBundle:
    try:
        return GraphBundle.model_validate_json(path.read_bytes())
    except (OSError, ValidationError) as error:
        raise BundleInvalid(
            f"bundle {path}: {as_one_line(error):.200}: make it with 'replay record --pytest'"
        ) from error


@contextmanager
def _placeholder_keys(providers: Collection[str]) -> Generator[None]:
    """Set missing API key variables to a placeholder: a model's client needs a key, even if it sends no request."""
    names = {f"{name.upper()}_API_KEY" for provider in providers for name in (provider, provider.partition("_")[0])}
    added = dict.fromkeys(names - os.environ.keys() - {"_API_KEY"}, "not-needed")
    os.environ.update(added)
    try:
        yield
    finally:
        for name in added:
            os.environ.pop(name, None)


class _Player(Recorder):
    """Returns recorded results for the tools that are not ``real``, and records the new run.

    Attributes:
        missing: A message about the first call without a recorded result; empty if there is none.
        stand_ins: The patches on undeclared tools. Closing it restores their own code.
    """

    raise_error = True

    def __init__(self, bundle: GraphBundle, answers: RecordedAnswers, real: Collection[str], *, is_live: bool) -> None:
        super().__init__()
        self._bundle, self._replacements, self._real = bundle, answers.replacements, real
        self._unused, self._positions = [*bundle.runs.tool_calls], set[Position]()
        self.missing, self.stand_ins = "", ExitStack()
        self._answers, self._is_live, self._models_started = answers, is_live, 0
        self._call_ids: dict[UUID | None, str | None] = {}
        self._lock = threading.Lock()

    def is_real(self, tool: str) -> bool:
        return any(fnmatchcase(tool, pattern) for pattern in self._real)

    def approves(self, tool: str, _args: JsonObject) -> bool:
        """Approve a call if the recorded run called its tool. A call that was rejected then left no step."""
        return tool in self._bundle.tools

    def step_of(self, tool: str, args: JsonValue, number: int = 0) -> BundledStep:
        """The recorded step with these arguments, preferably with this number. Raises ``NotRecorded``."""
        steps = [*self._bundle.steps[number - 1 : number], *self._bundle.steps]
        found = [step for step in steps if step.tool == tool and self._agree(step.args, for_recording(args))]
        return found[0] if found else self._fail(tool, for_recording(args))

    @override
    def watch(self, invocation: Invocation, position: Position) -> Invocation:
        self._positions |= {position} if invocation.tool.declaration.undo else set()
        return super().watch(invocation, position)

    @override
    @contextmanager
    def attempt(self, invocation: Invocation, step: StepContext | None) -> Generator[list[object]]:
        name, args = invocation.tool.name, for_recording(invocation.chosen)
        with super().attempt(invocation, step) as returned:
            if not self.is_real(name):
                result = _restored(results_of(invocation), self._result_of(name, args, is_step=step is not None))
                has_artifact = invocation.tool.response_format == "content_and_artifact"
                returned.append(tuple(cast("Any", result)) if has_artifact else result)
            yield returned
        if self.is_real(name) and (then := self._take(name, args)):
            self._replacements.learn(then.result, self.recorded.tool_calls[-1].result, name)

    @override
    def on_chat_model_start(self, *given: Any, **named: Any) -> None:
        self._models_started += 1
        super().on_chat_model_start(*given, **named)

    @override
    def on_tool_start(self, serialized: dict[str, Any], input_str: str, **named: Any) -> None:
        super().on_tool_start(serialized, input_str, **named)
        name, run_id = serialized["name"], named["run_id"]
        if run_id in self._undeclared and not (self.is_real(name) or running_tool.get()):
            # LangChain has no hook that answers for a tool, and reads the tool's code only after this callback.
            self._call_ids[run_id] = named.get("tool_call_id")
            with self._lock:
                namesakes = [tool for tool in instances_of(BaseTool) if vars(tool).get("name") == name]
                for tool in namesakes:
                    for method in () if "_run" in vars(tool) else ("_run", "_arun"):
                        self.stand_ins.enter_context(replacing(tool, method, self._stand_in(tool, method)))
            if not namesakes:
                self._fail(name, None)

    def difference(
        self, then: GraphBundle, now: GraphBundle | None, wanted: SagaState | None, error: Exception | None
    ) -> str:
        """Describe how the new run differs from the recorded one; return an empty string if it does not."""
        if self._models_started > self._answers.asked and not self._is_live:
            return "a model that a node creates has bypassed the bundle: call it with invoke(), and without cache="
        if now is None:
            return f"the run has made no step{f', and has raised {error!r}' if error else ''}"
        failed = [step for step in now.steps if step.undo == "failed" and step.outcome is Outcome.DONE]
        ending = f"the saga ends as {now.state}" + (f" ({now.cause}: {now.message})" if now.cause else "")
        for step in failed[-1:]:
            hint = step.message if self.is_real(step.tool) else f'to test its repair, pass real=["{step.tool}"]'
            ending += f"; the undo of {step.tool} has failed: {hint}"
        if wanted and now.state is not wanted:
            return f"it should end as {wanted}, but {ending}"
        if steps := self._different_steps(then, now, wanted):
            return f"{steps}\nNow {ending}. {_AGAIN}"
        if not wanted and (now.state, now.cause) != (then.state, then.cause):
            return f"{ending}, and was recorded as {then.state}{f' ({then.cause})' if then.cause else ''}. {_AGAIN}"
        return ""

    def _different_steps(self, then: GraphBundle, now: GraphBundle, wanted: SagaState | None) -> str:
        compared = {"tool", "args"} if wanted and wanted is not then.state else {"tool", "args", "outcome", "undo"}
        for number, (old, new) in enumerate(self._paired(then.steps, now.steps), start=1):
            shown = [step and step.model_dump(mode="json", include=compared) for step in (old, new)]
            if not self._replacements.is_same(*shown):
                return f"step {number} differs:\n{_diff(self._replacements.apply(shown[0]), shown[1])}"
        for call in then.runs.tool_calls:
            is_made = any(new.tool == call.tool and self._agree(call.args, new.args) for new in now.runs.tool_calls)
            if not is_made and all(map(self.is_real, call.inside)):
                return f"a call is no longer made:\n{_diff({'tool': call.tool, 'args': call.args}, None)}"
        return ""

    def _paired(
        self, then: Sequence[BundledStep], now: Sequence[BundledStep]
    ) -> Iterator[tuple[BundledStep | None, BundledStep | None]]:
        """Pair recorded steps with new ones: in order, or by tool and arguments if the run has parallel calls."""
        left, is_parallel = [*now], any(_are_parallel(*pair) for pair in combinations(self._positions, 2))
        for old in then:
            same = [new for new in left if new.tool == old.tool and self._agree(old.args, new.args)]
            new = same[0] if same and is_parallel else next(iter(left), None)
            left = [step for step in left if step is not new]
            if new is not None and new in same:
                self._replacements.learn(old.result, new.result, old.tool)
            yield old, new
        yield from zip_longest((), left)

    def _stand_in(self, tool: BaseTool, method: str) -> Callable[..., object]:
        code = getattr(tool, method)

        @wraps(code)
        def run(*given: object, **named: object) -> object:
            run_id = getattr(ensure_config().get("callbacks"), "parent_run_id", None)
            # A declared tool that really runs may have a namesake as its code or as its undo.
            return self._answer(tool, run_id) if run_id in self._call_ids else code(*given, **named)

        @wraps(code)
        async def arun(*given: object, **named: object) -> object:
            return await result if inspect.isawaitable(result := run(*given, **named)) else result

        return run if method == "_run" else arun

    def _answer(self, tool: BaseTool, run_id: UUID | None) -> object:
        args, call_id = self._undeclared[run_id].args, self._call_ids[run_id]
        then = self._take(tool.name, args) or self._fail(tool.name, args)
        if then.error is not None:
            raise error_of(then.error)
        result = _restored(AnyResults(Any), then.result or {})
        if then.message is not None:
            result = ToolMessage.model_validate(then.message | {"name": tool.name, "tool_call_id": call_id or ""})
        return (result, None) if tool.response_format == "content_and_artifact" else result

    def _result_of(self, tool: str, args: JsonValue, *, is_step: bool) -> JsonObject:
        if then := self._take(tool, args):
            if then.error is not None:
                raise error_of(then.error)
            return then.result or {}
        # A call that was pending has its result only in its step.
        step = self.step_of(tool, args) if is_step else self._fail(tool, args)
        if step.result is None:
            raise ToolRefused(step.message)
        return step.result

    def _take(self, tool: str, args: JsonValue) -> ToolCall | None:
        """Consume and return the next matching recorded call. If all are used, as in a retry, return the last match."""
        same = [call for call in self._bundle.runs.tool_calls if call.tool == tool and self._agree(call.args, args)]
        unused = [call for call in self._unused if any(call is each for each in same)]
        self._unused = [call for call in self._unused if not (unused and call is unused[0])]
        return unused[0] if unused else same[-1] if same else None

    def _agree(self, recorded: JsonValue, current: JsonValue) -> bool:
        return self._replacements.is_same(recorded, current)

    def _fail(self, tool: str, args: JsonValue) -> Any:  # noqa: ANN401 - it never returns
        expected = [call for call in self._unused if call.tool == tool] or self._unused
        old = {"tool": expected[0].tool, "args": self._replacements.apply(expected[0].args)} if expected else None
        diff = _diff(old, {"tool": tool, "args": args})
        self.missing = self.missing or f"call {len(self.recorded.tool_calls) + 1} is not recorded:\n{diff}\n{_AGAIN}"
        raise NotRecorded(f"this call of {tool} is not recorded")


class _RecordedProviders(ToolInterceptor):
    """Returns recorded outputs for a worker's activities: undos, probes, prices, owners, and queued or typed calls."""

    def __init__(self, player: _Player, sagas: Countermand) -> None:
        super().__init__()
        self._player, self._sagas = player, sagas

    @override
    async def around(self, given: ExecuteActivityInput, inner: ActivityInboundInterceptor) -> object:
        try:
            answers = [*self._answer(given)]
        except NotRecorded as error:
            raise failure(str(error), REFUSED) from None
        return answers[0] if answers else await super().around(given, inner)

    def _answer(self, given: ExecuteActivityInput) -> Iterator[object]:
        """Yield the recorded output of an activity, or nothing if the activity may really run."""
        info, player = activity.info(), self._player
        step, (tool, _, kind) = STEP_ID.match(info.activity_id), info.activity_type.rpartition(".")
        if step and step["undo"]:
            undo: UndoInput = input_of(given, UndoInput)
            if not player.is_real(undo.tool):
                then = player.step_of(undo.tool, undo.args, undo.call.step_no)
                # Only the provider could say whether an undo finds a call without its result.
                if then.undo == "failed" or (then.undo == "none" and undo.result is None):
                    raise failure(f"as in the recorded run: {then.message}")
                yield UndoOutput(effective=then.undo != "nothing to undo")
        elif step:
            call: StepInput = input_of(given, StepInput)
            handoff = self._sagas.activities.handoffs.get(call.call.request or "")
            runs_in_graph = handoff and handoff.tool.name == info.activity_type and not handoff.detached
            if not (runs_in_graph or player.is_real(info.activity_type)):
                if (then := player.step_of(info.activity_type, call.args, call.call.step_no)).outcome is Outcome.DONE:
                    yield StepOutput(result=then.result, attempt=1)
                    return
                raise failure(then.message, REFUSED) if then.outcome is Outcome.REFUSED else failure(then.message)
        elif kind == "probe" and not player.is_real(tool):
            then = player.step_of(tool, (call := input_of(given, StepInput)).args, call.call.step_no)
            answers = {Outcome.DONE: ProbeAnswer.LANDED, Outcome.REFUSED: ProbeAnswer.NOT_LANDED}
            # A failure is final, so the saga does not watch for a call that is known never to have landed.
            failed = (then.message or "as in the recorded run") if then.outcome is Outcome.REFUSED else ""
            yield ProbeOutput(answer=answers.get(then.outcome, ProbeAnswer.UNKNOWN), result=then.result, failure=failed)
        elif kind == "price" and not player.is_real(tool):
            yield player.step_of(tool, input_of(given, PriceInput).args).price
        elif kind == "owns" and not player.is_real(tool):
            yield ""


def _restored(results: AnyResults, recorded: JsonObject) -> object:
    """Restore a recorded result to the type that its tool returned, or to plain data if its classes are unknown."""
    value = load(ExternalResult, recorded)
    with suppress(ToolError):
        return results.restore(value)
    return as_plain(value)


def _are_parallel(one: Position, other: Position) -> bool:
    return next((own.step == its.step for own, its in zip(one, other, strict=False) if own != its), False)


def _diff(recorded: JsonValue, current: JsonValue) -> str:
    texts = (
        json.dumps(value, indent=2, ensure_ascii=False).splitlines() if value else [] for value in (recorded, current)
    )
    return "\n".join(unified_diff(*texts, fromfile="recorded", tofile="now", lineterm=""))
