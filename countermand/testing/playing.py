"""What ``check`` and ``replay_bundle`` share: a graph on a thread of its own, and a model's recorded answers.

The answers come from LangChain's cache of model calls, its public way to answer for any chat model.
"""

import asyncio
import gc
import json
import threading
import uuid
from collections import Counter, deque
from collections.abc import AsyncGenerator, Callable, Generator, Iterable, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from contextvars import copy_context
from dataclasses import dataclass, field, replace
from typing import Any, cast

from langchain_core.caches import BaseCache
from langchain_core.globals import get_llm_cache, set_llm_cache
from langchain_core.language_models import BaseChatModel
from langchain_core.outputs import ChatGeneration, Generation
from langchain_core.runnables import RunnableConfig, ensure_config
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.store.memory import InMemoryStore
from langgraph.types import Command, StateSnapshot
from pydantic import JsonValue
from temporalio import activity
from temporalio.client import Client
from temporalio.common import RawValue
from temporalio.exceptions import ApplicationError, ApplicationErrorCategory
from temporalio.worker import ActivityInboundInterceptor, ExecuteActivityInput, Interceptor
from typing_extensions import override

from countermand.agents.calls.approvals import is_approval
from countermand.agents.calls.langgraph_internals import Graph
from countermand.agents.calls.recorder import ModelCall, RecordedError, Recorder, RunInput, kept_answer, new_messages
from countermand.agents.calls.transaction import Transaction, TransactionOptions
from countermand.agents.graphs.wrap import Wrapping, wrap, wrapping_of
from countermand.agents.serving.state import as_chat_graph
from countermand.application.client import Countermand
from countermand.application.loading import load_application
from countermand.saga.model.errors import CountermandError, ToolError
from countermand.saga.model.masking import SECRET, masked_for_file
from countermand.saga.model.reports import SagaReport
from countermand.saga.model.types import Frozen, JsonObject, Principal
from countermand.saga.model.wording import as_one_line
from countermand.saga.recovery.residuals import settled_or_watching
from countermand.saga.recovery.sagas import read_saga
from countermand.testing.isolation import isolated
from countermand.testing.replacements import Replacements
from countermand.testing.servers import DEADLINE

_UNDO_ATTEMPTS = 3
"""An undo that fails this often has failed. A real saga would retry it for hours."""

_STAND_IN = "secret_left_out"
"""Takes the place of a masked argument, since the mask's brackets and spaces would fail the pattern of most tokens."""


class NotRecorded(Exception):
    """The graph has made a call to which the recording has no answer."""


class RecordedAnswers(BaseCache):
    """An LLM cache that returns each recorded model answer once, updated with the ids and times of the current run.

    Attributes:
        calls: The recorded calls; while ``is_recording``, the real model's are added.
        asked: The number of model calls that were looked up in the recording.
        missing: A message about the first call without a recorded answer; empty if there is none.
    """

    def __init__(self, calls: Iterable[ModelCall] = (), volatile: str = "") -> None:
        self.calls, self.is_recording, self.asked, self.missing = [*calls], False, 0, ""
        self._volatile, self._lock = volatile, threading.Lock()
        # A bundle's calls are masked. Those that it records stay in memory, with the tokens that it must replace.
        self._is_masked = bool(self.calls)
        self.clear()

    @override
    def clear(self, **kwargs: Any) -> None:
        """Start the conversation again."""
        self.replacements, self._unused = Replacements(self._volatile), [*self.calls]

    @contextmanager
    def answering(self) -> Generator[None]:
        """Install this as the cache of all chat models, and turn off streaming and own caches, which bypass it."""
        with ExitStack() as stack:
            stack.callback(set_llm_cache, get_llm_cache())
            set_llm_cache(self)
            for model in _chat_models_in_process():
                stack.enter_context(replacing(model, "disable_streaming", value=True))
                stack.enter_context(replacing(model, "cache", None))
                if getattr(model, "streaming", False):
                    # OpenAI's client would still ask for a stream, and not read it.
                    stack.enter_context(replacing(model, "streaming", value=False))
            yield

    def stop(self) -> None:
        """Discard the unused answers, since they would refer to results that the graph has not received."""
        self._unused = []

    @override
    def lookup(self, prompt: str, llm_string: str) -> Sequence[Generation] | None:
        if self.is_recording:
            return None
        now = self._call_of(prompt)
        with self._lock:
            self.asked += 1
            if not self._unused:
                last = now.after[-1].text if now.after else ""
                self.missing = (
                    self.missing or f"model call {self.asked} is not recorded; it follows {as_one_line(last)!r}"
                )
                raise NotRecorded(self.missing)
            self._unused.remove(then := min(self._unused, key=lambda call: self._distance(call, now)))
            for old, new in zip(then.after, now.after, strict=False):
                self.replacements.learn(old.text, new.text, old.tool)
            if then.error is not None:
                raise error_of(then.error)
            answer = self.replacements.in_answer(then.answer or {})
        for call in answer.tool_calls:
            call["args"] = {name: _with_stand_ins(value, name) for name, value in call["args"].items()}
        if answer.usage_metadata is None:
            # LangChain would add a usage with only a cost, which fails to serialize if a tool takes the graph's state.
            answer.usage_metadata = {"input_tokens": 0, "output_tokens": 0, "total_tokens": 0}
        return [ChatGeneration(message=answer)]

    @override
    def update(self, prompt: str, llm_string: str, return_val: Sequence[Generation]) -> None:
        answer = kept_answer(cast("ChatGeneration", return_val[0]).message)
        self.calls.append(self._call_of(prompt).model_copy(update={"answer": answer}))

    def _call_of(self, prompt: str) -> ModelCall:
        after = new_messages((message["kwargs"] for message in json.loads(prompt)), masks=self._is_masked)
        return ModelCall(node=ensure_config().get("metadata", {}).get("langgraph_node", ""), after=after)

    def _distance(self, then: ModelCall, now: ModelCall) -> tuple[bool, ...]:
        """Return a sort key that is lowest for the best-matching recorded call; parallel nodes call in any order."""
        old, new = ("\n".join(message.text for message in call.after) for call in (then, now))
        other_calls = [message.call for message in then.after] != [message.call for message in now.after]
        return other_calls, then.node != now.node, old != new and not Replacements(self._volatile).learn(old, new)


def _with_stand_ins(argument: JsonValue, name: str) -> JsonValue:
    """Replace the masks in an argument by ``_STAND_IN``, where that is masked again, so that the calls still match."""
    if isinstance(argument, dict):
        return {field: _with_stand_ins(inner, field) for field, inner in argument.items()}
    if isinstance(argument, list):
        return [_with_stand_ins(item, name) for item in argument]
    if argument == SECRET and masked_for_file(_STAND_IN, name) == SECRET:
        return _STAND_IN
    return argument


def error_of(recorded: RecordedError) -> Exception:
    """Rebuild a recorded error so that the same ``except`` clauses catch it. No module is imported for its class."""
    error = _instance_of(recorded)
    if recorded.cause is not None:
        error.__cause__ = error_of(recorded.cause)
    elif recorded.unanswered:
        error.__cause__ = TimeoutError("as in the recorded run")
    return error


def _instance_of(recorded: RecordedError) -> Exception:
    classes: list[type[Exception]] = [Exception]
    for known in classes:
        classes += known.__subclasses__()
    found = next((known for known in classes if f"{known.__module__}.{known.__qualname__}" == recorded.type), Exception)
    if issubclass(found, ToolError):
        return found(recorded.message)
    # A constructor may need objects that were not recorded, such as a response.
    members: dict[str, object] = {"__init__": Exception.__init__, "__str__": Exception.__str__, "__module__": __name__}
    if recorded.status is not None:
        members["status_code"] = recorded.status
    name = recorded.type.rpartition(".")[2]
    try:
        return type(name, (found,), members)(recorded.message)
    except TypeError:
        return type(name, (Exception,), members)(recorded.message)


def application_of(graph: Graph | str, resources: ExitStack, *, served: bool) -> tuple[Countermand, Graph]:
    """Return a graph's ``Countermand`` and the wrapped graph. ``graph`` may be a name, as ``--graph`` takes it.

    ``resources`` gets what its factory opens. See also ``ready_to_play``. Raises ``CountermandError``.
    """
    sagas = None
    if isinstance(graph, str):
        sagas, loaded, name = load_application(graph, resources)
        if loaded is None:
            raise CountermandError(f"{name} is a Countermand: name a graph, as in app:agent")
        graph = loaded
    graph = ready_to_play(graph, sagas, served=served)
    return cast("Countermand", cast("Wrapping", wrapping_of(graph)).application), graph


def ready_to_play(graph: Graph, sagas: Countermand | None, *, served: bool) -> Graph:
    """Wrap a graph that a command has loaded for ``sagas``, and adapt a ``served`` one to take chat messages."""
    if not wrapping_of(graph) and (sagas or served):
        graph = (sagas or Countermand(name="test")).wrap(graph)
    if (wrapping := wrapping_of(graph)) is None:
        raise CountermandError("the graph is not wrapped, so its declared tools can't run: use sagas.wrap(graph)")
    graph = as_chat_graph(graph) if served else graph
    return graph if wrapping_of(graph) else wrap(graph, wrapping)


def _chat_models_in_process() -> list[BaseChatModel]:
    """Find every chat model that exists in this process, by asking the garbage collector.

    No public hook can do this job. A model bypasses LangChain's cache if it is called with ``stream()`` or has its own
    ``cache=``, and only the model's fields can prevent that. A graph does not reveal the models that its nodes use. A
    callback can't refuse these calls either: it gets the same arguments as for a call that the cache will answer.
    """
    # isinstance() would read ``__class__``, which runs the code of any lazy proxy among the objects.
    return [found for found in gc.get_objects() if BaseChatModel in type(found).__mro__]


@contextmanager
def replacing(target: object, name: str, value: object) -> Generator[None]:
    """Temporarily set an attribute on one object, as pytest's ``monkeypatch`` does."""
    own = vars(target)
    before, own[name] = {name: own[name]} if name in own else {}, value
    try:
        yield
    finally:
        del own[name]
        own.update(before)


@dataclass
class Conversation:
    """Runs of a wrapped graph on a new thread in memory.

    Attributes:
        approves: Decides about a call that needs an approval, given its tool and its arguments.
        transactions: The transactions that the runs have begun.
    """

    graph: Graph
    context: object = None
    recorder: Recorder | None = None
    principal: Principal | None = None
    approves: Callable[[str, JsonObject], bool] = lambda _tool, _args: True
    transactions: list[Transaction] = field(default_factory=list[Transaction])

    async def play(self, inputs: Sequence[RunInput]) -> None:
        """Run the graph with each input, and answer its interrupts. Raises what a run raises."""
        loop = cast("Countermand", cast("Wrapping", wrapping_of(self.graph)).application).graph_loop
        if loop is None:
            await self._play(inputs)
        else:
            (await loop.run(self._play(inputs), copy_context())).result()

    async def _play(self, inputs: Sequence[RunInput]) -> None:
        own = cast("Wrapping", wrapping_of(self.graph))
        left = deque(inputs)
        options = replace(own.options, principal=self.principal or own.options.principal)
        wrapping = replace(own, options=options, on_rollback="raise", begin=self._begin)
        # LangGraph's server supplies a store to a graph that has none.
        store = InMemoryStore() if self.graph.store is None else self.graph.store
        graph: Any = self.graph.copy({"checkpointer": InMemorySaver(), "cache": None, "store": store})
        config: RunnableConfig = {"configurable": {"thread_id": uuid.uuid4().hex, **inputs[0].configurable}}
        decided: list[object] = []
        while given := self._next_input(await graph.aget_state(config), left, decided):
            await graph.ainvoke(*given, config, context=self.context, _wrapping=wrapping)

    def _begin(self, options: TransactionOptions) -> Transaction:
        transaction = cast("Wrapping", wrapping_of(self.graph)).begin(options)
        transaction.recorder = self.recorder
        self.transactions.append(transaction)
        return transaction

    def _next_input(self, thread: StateSnapshot, left: deque[RunInput], decided: list[object]) -> list[object]:
        """Return the graph's next input in a list of one, or an empty list if the conversation is over."""
        questions = {question.id: question.value for question in thread.interrupts}
        approvals = {
            asked.id: asked.value
            for asked in thread.interrupts
            if is_approval(asked) or "action_requests" in _keys(asked.value)
        }
        if questions and left and left[0].resume and (left[0].state is None or not approvals):
            return [Command(resume=dict(zip(questions, left.popleft().resume, strict=False)))]
        if approvals:
            if approvals in decided:
                raise CountermandError("a call needs another person's approval: test with Policy(four_eyes=False)")
            decided.append(approvals)
            return [Command(resume={id_: self._decisions(asked) for id_, asked in approvals.items()})]
        # A run that was only continued, as after a change of workers, has ended already.
        while left and left[0].state is None and not thread.next:
            left.popleft()
        return [left.popleft().state] if left else []

    def _decisions(self, asked: Any) -> object:  # noqa: ANN401 - an interrupt's value
        if isinstance(asked, str):
            return "yes"
        verdicts = (self.approves(action["name"], action["args"]) for action in asked["action_requests"])
        return {"decisions": [{"type": "approve" if verdict else "reject"} for verdict in verdicts]}


def _keys(value: object) -> Iterable[object]:
    return cast("dict[object, object]", value) if isinstance(value, dict) else ()


class ToolInterceptor(Interceptor):
    """Lets a subclass run, change or answer the activities of an application."""

    def __init__(self) -> None:
        self._failures = Counter[tuple[str | None, str]]()

    async def around(self, given: ExecuteActivityInput, inner: ActivityInboundInterceptor) -> object:
        """Run an activity. An undo's failure becomes non-retryable after ``_UNDO_ATTEMPTS`` attempts."""
        try:
            return await inner.execute_activity(given)
        except Exception as error:
            # Not by Temporal's count of attempts: the later ones are activities of their own.
            self._failures[undo := (activity.info().workflow_id, activity.info().activity_id)] += 1
            if ":undo" in activity.info().activity_id and self._failures[undo] >= _UNDO_ATTEMPTS:
                raise failure(error.message if isinstance(error, ApplicationError) else repr(error)) from None
            raise

    @override
    def intercept_activity(self, next: ActivityInboundInterceptor) -> ActivityInboundInterceptor:
        return _Inbound(next, self)


class _Inbound(ActivityInboundInterceptor):
    def __init__(self, inner: ActivityInboundInterceptor, outer: ToolInterceptor) -> None:
        super().__init__(inner)
        self._outer = outer

    @override
    async def execute_activity(self, input: ExecuteActivityInput) -> object:
        return await self._outer.around(input, self.next)


def input_of(given: ExecuteActivityInput, kind: type[Frozen]) -> Any:  # noqa: ANN401 - a ``kind``
    """Return an activity's input, decoding it as ``kind`` if it is raw, as for an application's dynamic activities."""
    match given.args[0]:
        case [RawValue(payload)]:
            return activity.payload_converter().from_payload(payload, kind)
        case decoded:
            return decoded


def failure(message: str, kind: str = "ToolUnavailable", *, final: bool = True) -> ApplicationError:
    """Build an ``ApplicationError`` that fails an activity without being logged by the worker."""
    return ApplicationError(message, type=kind, non_retryable=final, category=ApplicationErrorCategory.BENIGN)


@asynccontextmanager
async def playing(sagas: Countermand, *interceptors: Interceptor) -> AsyncGenerator[Client]:
    """Run an application ``isolated``, and yield its client. The first interceptor of activities is the outermost."""
    stack = ExitStack()
    try:
        await asyncio.to_thread(stack.enter_context, isolated(sagas))
        for interceptor in interceptors:
            sagas.interceptors.append(interceptor)
            stack.callback(sagas.interceptors.remove, interceptor)
        async with sagas:
            yield await sagas.client()
    finally:
        await asyncio.to_thread(stack.close)


async def final_report(
    client: Client, report: SagaReport | str, patience: float = 0, *, checked: bool = False
) -> SagaReport:
    """Return a saga's report as ``settled_or_watching`` does, or the earlier one after ``DEADLINE + patience`` s."""
    report = (await read_saga(client, report)).as_report() if isinstance(report, str) else report
    with suppress(TimeoutError):
        return await asyncio.wait_for(settled_or_watching(client, report, checked=checked), DEADLINE + patience)
    return report
