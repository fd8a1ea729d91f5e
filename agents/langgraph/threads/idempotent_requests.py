# LangGraph's graphs and states are partly untyped.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false
"""Lets a request take effect once, however often it is delivered.

A client that gets no reply sends its request again. The ``idempotency_key`` in a run's config identifies the request::

    invoke("Book Oslo", key="k1")    the graph runs; its saga commits, and keeps the run's result
    invoke("Book Oslo", key="k1")    the graph does not run; the caller gets the kept result

A resume value can be delivered twice, too. The duplicate must not resume the next interrupt.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, fields, is_dataclass, replace
from functools import partial
from io import IOBase
from typing import Any, NamedTuple, cast

from langchain_core.messages import BaseMessage, convert_to_messages, message_to_dict, messages_from_dict
from langchain_core.runnables import RunnableConfig
from langgraph.types import Command, Interrupt
from pydantic import BaseModel, JsonValue
from pydantic_core import to_jsonable_python

from countermand.agents.langgraph.internals import AnyGraph, configured, with_runtime
from countermand.agents.langgraph.table.run_state import RunState
from countermand.agents.langgraph.threads import conversation
from countermand.agents.langgraph.threads.answer_keys import AnswerKeys
from countermand.agents.langgraph.threads.branches import branches
from countermand.agents.langgraph.threads.previous_saga import is_open, is_over
from countermand.agents.langgraph.threads.resume_after_deploy import check_release
from countermand.agents.langgraph.threads.thread import CheckpointSagaRef, GraphThread, StartingCheckpoint
from countermand.agents.langgraph.transaction.keyed_requests import OriginalRequestOutcome, outcome_or_takeover
from countermand.agents.langgraph.transaction.message_forms import last_turn
from countermand.agents.langgraph.transaction.transaction import Transaction
from countermand.saga.audit.entries import digest
from countermand.saga.client.loop_bridge import WaitingCaller
from countermand.saga.idempotency.requests import IdempotentRequest, check_key
from countermand.saga.model.errors import AnswerConflict, CountermandError, IncompatibleRelease, ToolError
from countermand.saga.model.ids import REQUEST
from countermand.saga.model.lossy_results import dump_result
from countermand.saga.model.masking import masked_json
from countermand.saga.model.sizes import json_bytes
from countermand.saga.model.types import JsonObject, Principal
from countermand.saga.workflows.messages import ResumeState
from countermand.tools.adapters.result_serialization import (
    AnyResultSerializer,
    UntypedResult,
    as_data,
    as_plain,
    beyond_limits,
    holds_message,
)

_MAX_BYTES = 250_000
"""The largest result that is kept. A result travels with the commit, and is written into the saga's record."""

_INTERRUPTS = "__interrupt__"
"""The entry of a kept state that has the run's interrupts. LangGraph allows no field of that name."""

_NOT_KEPT: JsonObject = {"state": None}
"""Stands for a result that would not come back whole. Unlike an empty answer, it shows that the run has returned."""

_HIDDEN = "**********"
"""How pydantic shows the value of a secret."""


class FinalRunOutput(NamedTuple):
    """What a run has ended with."""

    state: dict[str, Any]
    interrupts: tuple[Interrupt, ...] = ()


@dataclass(frozen=True)
class RunArguments:
    """The arguments of ``invoke`` or ``stream``, and the kept results of their graph.

    ``is_streamed`` is False for ``invoke``, which always reads the run to its end.
    """

    graph: AnyGraph
    input: object
    config: RunnableConfig
    context: object
    output_keys: str | Sequence[str]
    results: RunResultSerializer
    is_streamed: bool


class RequestDeduplicator:
    """Recognizes a run that repeats a request, or that repeats the answer to an interrupt.

    Attributes:
        key: The idempotency key in the run's config.
        resumed_by: If the run is an answer, the names by which its repeat is recognized.
        undoes: Whether a fork revokes the sagas that it leaves behind (``on_fork="undo"``).
    """

    def __init__(
        self, transaction: Transaction, thread: GraphThread | None, start: RunArguments, *, undoes: bool
    ) -> None:
        key = configured(start.graph, start.config, "idempotency_key")
        self.key = None if key is None else check_key(key)
        self.resumed_by: list[str] = []
        self.undoes = undoes
        self._transaction = transaction
        self._thread = thread
        self._start = start
        self._principal: Principal | None = None
        self._answer_keys: AnswerKeys | None = None
        # Identifies an answer that has a key of its own, by that key and its content.
        self._answer_name = ""

    @property
    def has_answer_key(self) -> bool:
        """Whether the run is an answer with a key of its own, by which its copies are recognized."""
        return bool(self._answer_name)

    async def principal(self, caller: WaitingCaller) -> Principal:
        """Return the principal for whom the run acts."""
        source = self._transaction.options.principal
        if not callable(source):
            return source or self._transaction.saga_client.start.principal
        if self._principal is None:
            # The function is the application's, and may read its context variables.
            start = self._start
            self._principal = await caller.call(with_runtime, None, start.graph, start.config, start.context, source)
        return self._principal

    async def first_result(self, origin: StartingCheckpoint | None, caller: WaitingCaller) -> FinalRunOutput | None:
        """Return the result of the first delivery; None if this run is the first, and has begun the saga of its key."""
        transaction = self._transaction
        thread = self._thread
        request = await self._request(caller)
        keys = AnswerKeys(thread, origin, self._start.input) if thread and origin else None
        self._answer_keys = keys
        if keys and await self._resumes(keys, request, caller):
            await self._resume_once(keys, request, caller)
        elif request is not None:
            await transaction.use_key(request, partial(self._why_not_continue, caller), caller)
            if origin and origin.saga_ref.has_ended_turn:
                self.resumed_by.append(_name_of_message(request))

        if transaction.request.original_outcome is None:
            return None
        return await self.result_of(transaction.request.original_outcome, caller)

    async def _why_not_continue(self, caller: WaitingCaller, saga_id: str, run_state: RunState) -> str:
        """Say why this run can't continue the dead run of a saga from its thread's newest checkpoint."""
        if self._thread is None:
            return "it has no checkpoints: give the graph a checkpointer that outlasts a restart, and a thread_id"
        head = replace(self._thread, checkpoint_id=None)
        origin = await head.origin(caller)
        if origin is None or origin.saga_ref.saga != saga_id:
            if not run_state.calls.rows and not run_state.graphs.resumed_by:
                # It has died before its first checkpoint, so this run does the same from the start.
                return ""
            return (
                f"the thread {head.id!r} does not end with its checkpoints: repeat the request on the same thread, "
                "with a checkpointer that outlasts a restart, and without durability='exit'"
            )
        try:
            await check_release(head, origin.config, run_state, self._transaction.graph_tools, caller)
        except IncompatibleRelease as incompatible:
            return str(incompatible)
        return ""

    async def remember_answer(self, caller: WaitingCaller) -> None:
        """Store the names of an input that the thread has accepted. One that it has refused may be sent again.

        They answer the pause at which the run has arrived, even if the thread has moved on while the run waited.
        """
        if self._answer_keys:
            for name in self.resumed_by:
                await self._answer_keys.add(name, caller)

    async def remember_conflict(self, conflict: AnswerConflict, caller: WaitingCaller) -> None:
        """Keep a copy of a refused answer from answering a later question. It may still begin a turn, as a message."""
        if self._answer_keys and self._answer_name:
            await self._answer_keys.add(self._answer_name, caller, conflict=conflict.interrupt_id)

    async def keep(self, output: object, interrupts: Sequence[Interrupt], caller: WaitingCaller) -> None:
        """Store the run's output and interrupts for the commit, if the saga's request has an idempotency key.

        The saga's id shows that, since the run that resumes a request need not pass its key again.
        """
        if not self._transaction.saga_client.id.startswith(REQUEST):
            return
        state = _as_state(output, self._start.output_keys)
        state[_INTERRUPTS] = [*map(_fields_of, interrupts)]
        answer = await caller.call(self._start.results.kept, None, state, self._thread_id)
        self._transaction.request.answered(answer)

    @property
    def _thread_id(self) -> str | None:
        return self._thread.id if self._thread else None

    async def _request(self, caller: WaitingCaller) -> IdempotentRequest | None:
        """Describe the request that the run delivers; None if it has no key."""
        if self.key is None:
            return None
        asked = self._start.input
        if asked is None and self._thread:
            # The checkpoint says which answer a run without input regenerates.
            asked = self._thread.checkpoint_id
        content = await caller.call(input_digest, None, self._start.graph, asked)
        principal = await self.principal(caller)
        sender = ""
        if principal.user is None:
            # Two users may choose the same key, and only the thread or the context then tells them apart.
            start = self._start
            thread_and_context = [configured(start.graph, start.config, "thread_id"), start.context]
            sender = await caller.call(input_digest, None, start.graph, thread_and_context)
        return IdempotentRequest(self.key, self._transaction.engine.task_queue, principal, content, sender)

    async def _resumes(self, keys: AnswerKeys, request: IdempotentRequest | None, caller: WaitingCaller) -> bool:
        """Whether the input belongs to the request of the thread's last run, and is not a request of its own."""
        transaction = self._transaction
        thread = keys.thread
        saga_ref = keys.origin.saga_ref
        given = self._start.input
        if request is not None and saga_ref.has_ended_turn:
            # The next turn is a request of its own, whether its message comes as an answer or as new input.
            # Only the copy of an answer within an earlier turn is not.
            return await keys.has_answered_other_pause(request.name, caller)
        answers_interrupt = getattr(given, "resume", None) is not None
        if answers_interrupt:
            return True
        if request is None:
            # Without a key, only an answer can be recognized as a repeat.
            return False
        if given is None:
            # A run from an older checkpoint, with a new key, asks for another answer.
            regenerates = thread.checkpoint_id and not saga_ref.saga.startswith(request.name)
            return not (regenerates and await is_over(transaction, saga_ref))
        if isinstance(given, Command):
            # A command with only an update or a ``goto`` belongs to the last request while that is under way.
            return not await is_over(transaction, saga_ref)
        # New messages are a new request, unless they deny a call of the open saga by answering in its tool's place.
        return await conversation.is_answered_by(thread, given, caller) and await is_open(transaction, saga_ref)

    async def _resume_once(self, keys: AnswerKeys, request: IdempotentRequest | None, caller: WaitingCaller) -> None:
        """Detect a duplicate resume value, which must neither resume the next interrupt nor fork the thread."""
        transaction = self._transaction
        if self._start.input is None:
            # Such a run only continues, and has no answer that could count twice.
            return
        names = await self._name_answer(keys.thread, keys.origin.saga_ref, request, caller)
        if not names:
            return

        earlier_answers = {name for name in names if await keys.has_answered_other_pause(name, caller)}
        remote = transaction.saga(keys.origin.saga_ref.saga)
        progress = await remote.progress()
        if progress is not None:
            # A task can ask again at the same checkpoint. Only its saga knows which answers it has used there.
            earlier_answers.update(RunState.of(progress).graphs.resumed_by)
        if earlier_answers.isdisjoint(names):
            return

        # The answer is a repeat. With ``first`` set, the graph does not run, and the caller gets the earlier result.
        first = OriginalRequestOutcome(names[0], None, {}, [])
        if progress is not None:
            obstacle = partial(self._why_not_continue, caller)
            outcome = await outcome_or_takeover(transaction.engine, remote, names[0], obstacle, caller)
            if isinstance(outcome, ResumeState):
                await transaction.take_over(remote, outcome)
                return
            first = replace(first, report=outcome.report, may_be_accepted=outcome.may_be_accepted)
        transaction.request.repeats(first)

    async def _name_answer(
        self, thread: GraphThread, saga_ref: CheckpointSagaRef, request: IdempotentRequest | None, caller: WaitingCaller
    ) -> list[str]:
        """Set ``resumed_by``, and return those of its names that would show this delivery to be a repeat."""
        names: list[str] = []
        if request:
            # The ids of a request's sagas begin with its name. A client may pass that request's key again with each
            # answer, so such a key does not tell answers apart.
            if not saga_ref.saga.startswith(request.name):
                self.resumed_by.append(request.name)
                names.append(request.name)
                self._answer_name = _name_of_message(request)

            # A copy of the message that began a turn must not answer a question within a turn, even before its saga.
            transaction = self._transaction
            if await is_open(transaction, saga_ref) or await transaction.saga(saga_ref.saga).progress() is None:
                names.append(_name_of_message(request))

        if thread.checkpoint_id and self.undoes:
            # A duplicate would fork at that checkpoint and revoke the first saga, so also identify it by its content.
            answer_at_checkpoint = [thread.checkpoint_id, self._start.input]
            name = await caller.call(input_digest, None, self._start.graph, answer_at_checkpoint)
            self.resumed_by.append(name)
            # At the newest checkpoint, the same value may be meant for the task's next interrupt.
            found = await branches(thread, caller, start=thread.start)
            if found.others:
                names.append(name)
        return names

    async def result_of(self, first: OriginalRequestOutcome, caller: WaitingCaller) -> FinalRunOutput:
        """Read the first delivery's result from its saga, or else from its thread. Raises if neither has it."""
        recorded = None
        kept = await caller.call(self._start.results.restored, None, first.answer, self._thread_id)
        if kept is not None:
            interrupts = tuple(Interrupt(**interrupt) for interrupt in kept.pop(_INTERRUPTS, ()))
            recorded = FinalRunOutput(kept, interrupts)
        # A recorded question has its secrets masked, such as the token of a link. The thread may still have it whole.
        if recorded and not recorded.interrupts:
            return recorded

        saga_id = first.report.id if first.report else None
        # The thread of an accepted saga has only the messages with which its run had stopped.
        if self._thread is not None and not first.may_be_accepted:
            head = replace(self._thread, checkpoint_id=None)
            origin = await head.origin(caller)
            # The thread's state is that result only if no other request has run since.
            is_newest = origin and saga_id in {None, origin.saga_ref.saga, origin.saga_ref.finishes}
            is_edited = origin and origin.edits
            if is_newest and not (recorded and is_edited):
                state = await head.state(caller)
                return FinalRunOutput(_as_state(state.values, self._start.graph.stream_channels_asis), state.interrupts)
        if recorded:
            return recorded

        why = "waits to be resumed on its thread" if first.is_paused else "has committed, and its result was not kept"
        raise CountermandError(f"the request was not repeated: its saga {saga_id} {why}")


def _name_of_message(request: IdempotentRequest) -> str:
    return digest([request.name, request.content])[-24:]


def _as_state(output: Any, keys: str | Sequence[str]) -> dict[str, Any]:  # noqa: ANN401
    """An output by its keys. For a single key, as that of an ``@entrypoint``, LangGraph gives the bare value."""
    if isinstance(keys, str):
        return {keys: output}
    return {**(output or {})}


def input_digest(graph: AnyGraph, given: object) -> str:
    """The digest of what a run is asked to do. Message ids don't count: each delivery may make new ones."""
    plain = to_jsonable_python(_without_ids(given), fallback=lambda value: type(value).__name__, bytes_mode="base64")
    return digest(repr([graph.name, _sorted(plain)]))


def _without_ids(value: object, name: object = None) -> object:
    """Convert an input to plain data without the ids of its messages. ``name`` is the key that holds the value."""
    if name == "messages":
        # A message may be given as a text, a dict or an object, and is the same in each form.
        with suppress(ValueError, NotImplementedError):
            value = convert_to_messages(cast("Any", value if isinstance(value, list) else [value]))
    match value:
        case BaseMessage():
            return value.model_dump(exclude={"id"})
        case Mapping() | BaseModel():
            return {str(key): _without_ids(item, key) for key, item in dict(value).items()}
        case list() | tuple():
            return [*map(_without_ids, value)]
        case set() | frozenset():
            return sorted(map(repr, value))
        case _ if is_dataclass(value):
            return _without_ids(_fields_of(value))
        case _:
            return _peeked(value) if isinstance(value, Iterator) else value


def _fields_of(instance: Any) -> dict[str, object]:  # noqa: ANN401 - any dataclass
    return {field.name: getattr(instance, field.name) for field in fields(instance)}


def _peeked(iterator: Iterator[object]) -> object:
    """What stands for an uploaded file or a generator. pydantic would consume it, and leave nothing for the graph."""
    if not (isinstance(iterator, IOBase) and iterator.seekable() and iterator.readable()):
        return type(iterator).__name__
    position = iterator.tell()
    content = iterator.read()
    iterator.seek(position)
    return content


def _sorted(value: JsonValue) -> object:
    """Sort the keys of all objects, so that their order does not change a digest."""
    if isinstance(value, dict):
        return {name: _sorted(value[name]) for name in sorted(value)}
    return [*map(_sorted, value)] if isinstance(value, list) else value


class RunResultSerializer:
    """Converts the results of one graph to JSON and back, for the repeats of its requests.

    As with a tool's result, stored data can't make this process load a class: it only chooses among known ones.
    """

    def __init__(self, graph: AnyGraph) -> None:
        self._graph = graph
        self._results: dict[str, AnyResultSerializer] = {}

    def kept(self, state: dict[str, Any], thread: str | None) -> JsonObject:
        """A whole state without its secrets; ``_NOT_KEPT`` if it is too large, or its messages would change."""
        if any(map(beyond_limits, state.values())):
            return _NOT_KEPT
        kept: JsonObject = {}
        with_messages: list[JsonValue] = []
        try:
            for name, value in state.items():
                masked = _without_secrets(value, name)
                recorded = self._of(name).record(masked)
                kept[name] = dump_result(UntypedResult, recorded)
                if name == "messages" or holds_message(value):
                    with_messages.append(name)
                    if self._of(name).restore(recorded) != masked:
                        return _NOT_KEPT
        except ToolError, ValueError:
            return _NOT_KEPT
        if json_bytes(kept) > _MAX_BYTES:
            return _NOT_KEPT
        return {"state": kept, "thread": thread, "with_messages": with_messages}

    def restored(self, answer: JsonObject, thread: str | None) -> dict[str, Any] | None:
        """The state that was ``kept``; None if there is none, or if this process can't restore its messages.

        Another thread does not get the earlier turns of the first one.
        """
        kept: Any = answer.get("state")
        if kept is None:
            return None
        # Releases before 0.8 have not listed them.
        with_messages: Any = answer.get("with_messages", ["messages"])
        state: dict[str, Any] = {}
        for name, value in kept.items():
            recorded = UntypedResult.model_validate(value)
            try:
                state[name] = self._of(name).restore(recorded)
            except ToolError:
                # Its class has changed, or is neither declared in the state nor was returned in this process.
                if name in with_messages:
                    return None
                state[name] = as_plain(recorded)

        messages = state.get("messages")
        if thread != answer["thread"] and isinstance(messages, list):
            state["messages"] = messages[last_turn(messages) :]
        return state

    def _of(self, name: str) -> AnyResultSerializer:
        """Return the converter for a field of the state, which knows the classes that the field is declared with."""
        if name not in self._results:
            declared = getattr(self._graph.channels.get(name), "ValueType", Any)
            self._results[name] = AnyResultSerializer(Any if name == "messages" else declared)
        return self._results[name]


def _without_secrets(value: object, name: str) -> object:
    """Mask the secrets in a field of the state. A value without any is returned as it is, and so keeps its class."""
    if isinstance(value, list):
        return [_without_secrets(item, name) for item in value]
    if type(value) is dict:
        # A secret in one field must not turn the messages in another into plain data.
        return {field: _without_secrets(item, str(field)) for field, item in value.items()}
    plain: Any = as_data(message_to_dict(value) if isinstance(value, BaseMessage) else value)
    masked: Any = masked_json(plain, name)
    # Pydantic has hidden a ``SecretStr`` in ``plain`` already, but ``value`` still has the secret.
    if masked == plain and _HIDDEN not in str(plain):
        return value
    if not isinstance(value, BaseMessage):
        return masked
    if not isinstance(masked, dict):
        raise ValueError("a message has a secret, and no JSON in which to mask it")  # noqa: TRY004 - no wrong argument
    return messages_from_dict([masked])[0]
