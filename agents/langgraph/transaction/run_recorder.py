"""Records what a run of a graph got from its models and tools, so that ``replay record`` can make a bundle.

A saga's history has only its steps. The rest is kept in the database of checkpoints, which encrypts, expires and erases
it as it does a conversation. Secrets are masked first. The runs of one thread are stored together, including those
without a saga, so that a whole conversation can be replayed.
"""

import json
import logging
import re
import sys
from collections.abc import Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, fields
from datetime import UTC, datetime
from functools import cache
from typing import TYPE_CHECKING, Any, cast, override
from uuid import UUID

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.messages import BaseMessage, ToolMessage, convert_to_messages
from langchain_core.outputs import LLMResult
from langchain_core.runnables import RunnableConfig, ensure_config
from langchain_core.tools import ToolException
from langchain_core.tracers.context import register_configure_hook
from langgraph.checkpoint.base import BaseCheckpointSaver, Checkpoint, empty_checkpoint
from langgraph.errors import GraphBubbleUp
from langgraph.graph import START
from langgraph.types import Command, Interrupt, Send
from pydantic import BaseModel, Field, JsonValue, TypeAdapter, ValidationError

from countermand.agents.langgraph.approvals import ApprovalRequestRef, is_approval
from countermand.agents.langgraph.internals import AnyGraph, names_interrupts
from countermand.agents.langgraph.task_positions import TaskPosition
from countermand.agents.langgraph.transaction.audit_buffer import fast_digest
from countermand.saga.model.errors import CountermandError, PartlyDone, ToolRefused
from countermand.saga.model.masking import masked_for_file, masked_for_log
from countermand.saga.model.pending import Failed, Pending
from countermand.saga.model.reports import ApprovalRequest
from countermand.saga.model.serialization import EXACT_VALUE, map_texts, well_formed
from countermand.saga.model.types import ANONYMOUS, EffectKind, FrozenModel, JsonObject, Principal, StepContext
from countermand.saga.pipeline.http_and_network_errors import causes, got_no_response, status_of
from countermand.tools.adapters.internals import code_of, is_async
from countermand.tools.adapters.result_serialization import AnyResultSerializer, as_json
from countermand.tools.adapters.saga_tool import DECLARED, ToolInvocation
from countermand.tools.results import result_type
from countermand.tools.type_hints import hints_of

if TYPE_CHECKING:
    from countermand.cache.sql_checkpointer import SqlCheckpointer

_RECORDING = "recording/"
"""Precedes the digest of a conversation in the name of the thread that keeps its runs."""

_OWNER_NAMESPACE = "countermand_recorded_user"
_NAME_NAMESPACE = "countermand_recorded_name"
"""These have empty checkpoints whose ids name a recording's user, thread and sagas. Only ids can be queried."""

_RESPONSE_FIELDS = {"id", "content", "tool_calls", "invalid_tool_calls", "additional_kwargs", "usage_metadata"}
"""The fields of a model's response that are recorded."""

_FINISH = ("finish_reason", "stop_reason", "done_reason", "stopReason", "status", "model_provider", "output_version")
"""The keys of a response's metadata that hold its finish reason, under each provider's name, and its format."""

_JSON = TypeAdapter[JsonValue](JsonValue)

_DATE_OR_TIME = re.compile(r"\d{4}-\d\d-\d\d|\d\d?:\d\d(:[\d.]+)?")


class RecordedError(FrozenModel):
    """An exception, with what decides its meaning, so that a replay can judge it by a changed declaration.

    Attributes:
        status: The HTTP status that it carries.
        cause: What a ``ToolException`` or ``PartlyDone`` wraps. Its text is left out: the wrapper may hide a secret.
        unanswered: A timeout, a broken connection or a server error is behind it.
    """

    type: str
    message: str
    status: int | None = None
    cause: RecordedError | None = None
    unanswered: bool = False

    @classmethod
    def of(cls, error: BaseException, already_handled: BaseException | None = None) -> RecordedError:
        """Describe an exception. ``already_handled`` is the one that the caller was handling, which is no cause."""
        # The error, and what it wraps, down to the first exception that is no mere wrapper.
        chain: list[BaseException] = []
        for link in causes(error, already_handled):
            chain.append(link)
            if not isinstance(link, ToolException | PartlyDone):
                break

        recorded = None
        for link in reversed(chain):
            recorded = cls(
                type=f"{type(link).__module__}.{type(link).__qualname__}",
                message=str(for_recording(str(link))) if link is error else "",
                status=status_of(link),
                cause=recorded,
                unanswered=got_no_response(link, already_handled),
            )
        return cast("RecordedError", recorded)


class RecordedToolCall(FrozenModel):
    """What the code of a tool has returned or raised. An undeclared tool may return a ``message`` or ``command``.

    ``inside`` names the tools within whose calls it was made.
    """

    tool: str
    args: JsonValue
    inside: tuple[str, ...] = ()
    result: JsonObject | None = None
    message: JsonObject | None = None
    command: JsonValue = None
    error: RecordedError | None = None


class RecordedPromptMessage(FrozenModel):
    """A message of a prompt that follows the model's previous response. ``call`` is the id of the call it answers."""

    text: str
    tool: str = ""
    call: str = ""


class RecordedModelCall(FrozenModel):
    """The response of a chat model, or its error. ``instructions`` is a digest of the prompt's system messages."""

    node: str
    after: tuple[RecordedPromptMessage, ...]
    answer: JsonObject | None = None
    error: RecordedError | None = None
    provider: str = ""
    instructions: str = ""


class RecordedRunInput(FrozenModel):
    """What a run was given.

    Attributes:
        state: Its input, or the update of its ``Command``.
        resume: Its resume values by interrupt id. The id is empty if the application has named none.
    """

    state: JsonValue = None
    resume: JsonObject = Field(default={})
    configurable: JsonObject = Field(default={})
    context: JsonValue = None


class RecordedQuestion(FrozenModel):
    """What a run has asked a person.

    Attributes:
        value: The value of the graph's own interrupt; for an approval, the ``tool`` and ``args`` of each call.
        approval_id: The id of Countermand's request, which can also be decided in the inbox.
    """

    value: JsonValue
    is_approval: bool = False
    approval_id: str = ""


class RecordedRun(BaseModel):
    """One ``invoke`` or ``stream`` of a graph.

    Attributes:
        thread_state: What the first node has got, which includes what the thread has kept from earlier runs.
        starts_conversation: Whether the thread was empty, or the run has forked it.
        thread_changed: When its thread had last been changed before it began.
        outside_change: What it follows that no run has done, such as an edit of its served chat.
        turn: The name of a served graph's turn, which may take several runs.
        saga: The id of its saga, if it has one.
        questions: What it has asked, by interrupt id.
        interrupts: The ids of the interrupts at which it has stopped.
        reply: The text of its last message; the whole output of a graph without messages; None if it has not returned.
        error: The type of the application's own error that has ended it.
        part_of_graph: The undeclared tools that steer the graph or call declared tools, and so can't be replaced.
        effects: The kind of effect of each declared tool that it has called, except those of the outbox.
    """

    input: RecordedRunInput = RecordedRunInput()
    thread_state: JsonObject = Field(default={})
    starts_conversation: bool = True
    thread_changed: datetime | None = None
    outside_change: str = ""
    ended: datetime | None = None
    turn: str = ""
    principal: Principal = ANONYMOUS
    saga: str = ""
    model_calls: list[RecordedModelCall] = Field(default=[])
    tool_calls: list[RecordedToolCall] = Field(default=[])
    questions: dict[str, RecordedQuestion] = Field(default={})
    interrupts: list[str] = Field(default=[])
    reply: JsonValue = None
    error: str = ""
    part_of_graph: list[str] = Field(default=[])
    effects: dict[str, EffectKind] = Field(default={})


class RunRecorder(BaseCallbackHandler):
    """Sees models and undeclared tools through callbacks, and the code of declared tools through ``watch``.

    Attributes:
        recorded: The run that has begun last.
        outside_change: That of the next run.
    """

    run_inline = True

    def __init__(self) -> None:
        _follow_calls_with_own_callbacks()
        self.recorded = RecordedRun()
        self.outside_change = ""
        self._checkpoint = empty_checkpoint()
        # The names of the graph's channels, until its first node has shown us their values.
        self._channels: Iterable[str] = ()
        # By their LangChain runs: the model calls and undeclared tools that are running, and the tools around each run.
        self._models: dict[UUID, RecordedModelCall] = {}
        self._undeclared: dict[UUID | None, RecordedToolCall] = {}
        self._within: dict[UUID | None, tuple[str, ...]] = {}
        # The latest attempt of each step, by the step's key.
        self._attempts: dict[str, RecordedToolCall] = {}

    def begin(self, graph: AnyGraph, given: object, config: RunnableConfig, context: object) -> None:
        """Record the arguments of a run. ``given`` is its input."""
        self.recorded = RecordedRun(outside_change=self.outside_change)
        self._attempts.clear()
        self._channels = graph.channels if isinstance(given, dict) else ()
        with never_failing():
            state = cast("object", cast("Any", given).update if isinstance(given, Command) else given)
            resume = _resume_values_in(cast("object", given))
            self.recorded.input = RecordedRunInput(
                state=for_recording(_as_state(state)),
                resume={interrupt_id: for_recording(value) for interrupt_id, value in resume.items()},
                configurable=cast("JsonObject", for_recording(_settings_in(config))),
                context=for_recording(context),
            )

    async def on_approval_request(self, approval: ApprovalRequest) -> None:
        """Record that a call waits for a person's decision."""
        self.on_question(ApprovalRequestRef.about(approval), approval.tool, approval.args)

    def on_question(self, request: ApprovalRequestRef, tool: str, args: JsonObject) -> None:
        """Record a question that is answered like the approval of a call."""
        calls = for_recording([{"tool": tool, "args": args}])
        question = RecordedQuestion(value=calls, is_approval=True, approval_id=request.id)
        self.recorded.questions[request.interrupt_id] = question

    def end(self, output: object, interrupts: Sequence[Interrupt], error: BaseException | None) -> None:
        """Record how the run has stopped. ``output`` is None unless it has reached its end."""
        self.recorded.ended = datetime.now(UTC)
        self.recorded.interrupts = [interrupt.id for interrupt in interrupts]
        for interrupt in interrupts:
            if not is_approval(interrupt) and (question := _question_in(for_recording(interrupt.value))):
                self.recorded.questions[interrupt.id] = question
        self.recorded.reply = for_recording(_reply_in(output))
        if isinstance(error, Exception) and not isinstance(error, CountermandError | GraphBubbleUp):
            self.recorded.error = type(error).__name__

    async def save(self, store: BaseCheckpointSaver[Any], application: str, thread: str) -> None:
        """Add the run to the recording of a conversation. A second save of the same run replaces the first."""
        from countermand.cache.sql_checkpointer import SqlCheckpointer  # noqa: PLC0415 - SQLAlchemy would slow every import

        if self.recorded.turn and isinstance(store, SqlCheckpointer):
            # A worker that has stalled may end a served run after its user was erased.
            store = store.derived_from(thread)
        owner = _owner_id(self.recorded.principal)
        # With separate checkpointers, two tenants or applications may use the same thread id.
        conversation = fast_digest([application, owner, thread])

        async def put(namespace: str, checkpoint: Checkpoint) -> None:
            await store.aput(_config_of(_RECORDING + conversation, namespace), checkpoint, {}, {})

        # The owner comes first, so that an erasure finds whatever has been stored.
        await put(_OWNER_NAMESPACE, {**empty_checkpoint(), "id": owner})
        for name in {thread, self.recorded.saga} - {""}:
            await put(_NAME_NAMESPACE, {**empty_checkpoint(), "id": fast_digest(name)})
        await put("", {**self._checkpoint, "channel_values": {"run": self.recorded.model_dump_json()}})

    def watch(self, invocation: ToolInvocation, position: TaskPosition) -> ToolInvocation:  # noqa: ARG002 - a replay needs it
        """The call of a declared tool in the task at a position, with its code run through ``attempt``."""
        tool = invocation.tool.declaration
        if not tool.outbox:
            self.recorded.effects[tool.name] = tool.effect
        if tool.effect is not EffectKind.READ:
            # A replay can't replace the tools around an effect by their results, or the effect would be missing.
            self.recorded.part_of_graph += self._around(invocation)
        values = {field.name: getattr(invocation, field.name) for field in fields(ToolInvocation)}
        return _CallBeingRecorded(**values, recorder=self)

    @contextmanager
    def attempt(self, invocation: ToolInvocation, step: StepContext | None) -> Generator[list[object]]:
        """Record one attempt of a declared tool.

        The caller runs the tool's code and appends its result to the yielded list. In a replay, a subclass puts the
        recorded result in the list first, and the caller then skips the code.
        """
        returned: list[object] = []
        already_handled = sys.exception()
        try:
            yield returned
        except Exception as error:
            self._add_attempt(invocation, step, None, error, already_handled)
            raise

        result = returned[0]
        if isinstance(result, Failed):
            self._add_attempt(invocation, step, None, ToolRefused(result.reason))
        elif not isinstance(result, Pending):  # A pending call gets its result later, and the saga's history has that.
            self._add_attempt(invocation, step, result, None)

    def _add_attempt(
        self,
        invocation: ToolInvocation,
        step: StepContext | None,
        result: object,
        error: Exception | None,
        already_handled: BaseException | None = None,
    ) -> None:
        """Record what the code of a declared tool has returned or raised."""
        with never_failing():
            kept = None if error else recorded_result(results_of(invocation), result)
            args = for_recording(invocation.chosen)
            call = RecordedToolCall(tool=invocation.tool.name, args=args, inside=self._around(invocation), result=kept)
            self._add(call, step, error, already_handled)

    def _around(self, invocation: ToolInvocation) -> tuple[str, ...]:
        """The names of the tools within whose calls this call is made, outermost first."""
        parent_run = invocation.run_manager.parent_run_id if invocation.run_manager else None
        return self._within.get(parent_run, ())

    @override
    def on_chain_start(
        self,
        serialized: object,
        inputs: object,
        *,
        run_id: UUID,
        parent_run_id: UUID | None = None,
        metadata: dict[str, Any] | None = None,
        **kwargs: Any,
    ) -> None:
        self._within[run_id] = self._within.get(parent_run_id, ())
        node = (metadata or {}).get("langgraph_node", START)
        # The graph itself and its ``START`` node get only the run's input. The first real node gets the whole state.
        if self._channels and node != START:
            state = for_recording(_as_state(inputs))
            if isinstance(state, dict):
                self.recorded.thread_state = {name: value for name, value in state.items() if name in self._channels}
            self._channels = ()

    @override
    def on_chat_model_start(
        self,
        serialized: object,
        messages: list[list[BaseMessage]],
        *,
        run_id: UUID,
        metadata: dict[str, Any] | None = None,
        **kwargs: Any,
    ) -> None:
        metadata = metadata or {}
        self._models[run_id] = RecordedModelCall(
            node=node_path(metadata),
            after=new_messages(vars(message) for message in messages[0]),
            provider=metadata.get("ls_provider", ""),
            instructions=_digest_of_instructions(messages[0]),
        )

    @override
    def on_llm_end(self, response: LLMResult, *, run_id: UUID, **kwargs: Any) -> None:
        if call := self._models.pop(run_id, None):
            answer = for_recording(recorded_response(cast("Any", response.generations[0][0]).message))
            self.recorded.model_calls.append(call.model_copy(update={"answer": answer}))

    @override
    def on_llm_error(self, error: BaseException, *, run_id: UUID, **kwargs: Any) -> None:
        if call := self._models.pop(run_id, None):
            self.recorded.model_calls.append(call.model_copy(update={"error": RecordedError.of(error)}))

    @override
    def on_tool_start(
        self,
        serialized: dict[str, Any],
        input_str: str,
        *,
        run_id: UUID,
        parent_run_id: UUID | None = None,
        metadata: dict[str, Any] | None = None,
        inputs: dict[str, Any] | None = None,
        **kwargs: Any,
    ) -> None:
        name = serialized["name"]
        inside = self._within.get(parent_run_id, ())
        self._within[run_id] = (*inside, name)
        # A declared tool is recorded by ``attempt``, which sees its code's own result, and not the saga's reply.
        if DECLARED not in (metadata or {}):
            args = for_recording(input_str if inputs is None else inputs)
            self._undeclared[run_id] = RecordedToolCall(tool=name, args=args, inside=inside)

    @override
    def on_tool_end(self, output: object, *, run_id: UUID, **kwargs: Any) -> None:
        if run_id not in self._undeclared:
            return
        call = self._undeclared.pop(run_id)
        if isinstance(output, ToolMessage):
            message = {"content": vars(output)["content"], "artifact": output.artifact, "status": output.status}
            self._add(call.model_copy(update={"message": for_recording(message)}))
        elif isinstance(output, Command):
            # The tool steers the graph, so a replay has to run its code.
            self.recorded.part_of_graph.append(call.tool)
            with never_failing():
                self._add(call.model_copy(update={"command": _recorded_command(cast("Command[Any]", output))}))
        else:
            self._add(call.model_copy(update={"result": recorded_result(AnyResultSerializer(Any), output)}))

    @override
    def on_tool_error(self, error: BaseException, *, run_id: UUID, **kwargs: Any) -> None:
        if run_id in self._undeclared:
            self._add(self._undeclared.pop(run_id), None, error)

    def _add(
        self,
        call: RecordedToolCall,
        step: StepContext | None = None,
        error: BaseException | None = None,
        already_handled: BaseException | None = None,
    ) -> None:
        """Record a call. Only the last attempt of a step is kept, since a replay need not wait for retries."""
        if isinstance(error, GraphBubbleUp):
            # An interrupt or a jump to a parent graph is no outcome of the call.
            return
        if error is not None:
            call = call.model_copy(update={"error": RecordedError.of(error, already_handled)})

        calls = self.recorded.tool_calls
        # A plain read and an undeclared tool have no step, so each of their calls is kept.
        if step:
            if earlier := self._attempts.get(step.step_key):
                calls.remove(earlier)
            self._attempts[step.step_key] = call
        calls.append(call)


class _RecorderOfTask:
    """Stands in for the context variable of a configure hook, of which LangChain calls only ``get``."""

    def get(self) -> RunRecorder | None:
        """The recorder among the callbacks of the task that is running."""
        callbacks = ensure_config().get("callbacks") or []
        handlers = callbacks if isinstance(callbacks, list) else callbacks.handlers
        return next((handler for handler in handlers if isinstance(handler, RunRecorder)), None)


@cache
def _follow_calls_with_own_callbacks() -> None:
    """Add a run's recorder to each call that its nodes make, also if that replaces the callbacks.

    A node passes ``config={"callbacks": []}`` to keep a model's answer out of the stream. A replay still needs it.
    """
    register_configure_hook(cast("Any", _RecorderOfTask()), inheritable=True)


@dataclass(frozen=True)
class _CallBeingRecorded(ToolInvocation):
    """A call whose code runs within ``RunRecorder.attempt``."""

    recorder: RunRecorder

    @override
    def run(self, step: StepContext | None) -> object:
        with self.recorder.attempt(self, step) as returned:
            if not returned:
                returned.append(super().run(step))
        return returned[0]

    @override
    async def arun(self, step: StepContext | None) -> object:
        if not is_async(self.tool.wrapped):
            # That runs ``run`` in a thread, which records the attempt.
            return await super().arun(step)
        with self.recorder.attempt(self, step) as returned:
            if not returned:
                returned.append(await super().arun(step))
        return returned[0]


def read_conversation(store: SqlCheckpointer, name: str) -> list[RecordedRun]:
    """Read the runs of a thread's latest conversation; or, given a saga's id, of its conversation up to that saga.

    This call blocks. It returns no run if nothing was recorded under this name.

    Raises:
        CountermandError: Several users or applications have a thread of this name.
    """
    threads = store.threads_with(_NAME_NAMESPACE, fast_digest(name))
    if len(threads) > 1:
        raise CountermandError(f"several conversations are named {name!r}: pass the id of your last saga instead")
    stored = store.list(_config_of(min(threads, default=_RECORDING), ""))
    newest_first = [RecordedRun.model_validate_json(each.checkpoint["channel_values"]["run"]) for each in stored]
    last = next((index for index, run in enumerate(newest_first) if run.saga == name), 0)

    runs: list[RecordedRun] = []
    for run in newest_first[last:]:
        runs.insert(0, run)
        if run.starts_conversation and run.input.state is not None and not run.input.resume:
            break
    return runs


def recordings_of(owner: Principal, store: SqlCheckpointer) -> set[str]:
    """Return the threads that have recorded runs of a user. This call blocks."""
    return store.threads_with(_OWNER_NAMESPACE, _owner_id(owner))


def _owner_id(owner: Principal) -> str:
    return f"{owner.stored.tenant}/{owner.stored.user}"


def _config_of(thread: str, namespace: str) -> RunnableConfig:
    return {"configurable": {"thread_id": thread, "checkpoint_ns": namespace}}


def node_path(metadata: Mapping[str, Any]) -> str:
    """The running node and the nodes around its graph, such as ``billing/model``."""
    # LangGraph's namespace looks like ``billing:<task id>|model:<task id>``.
    return "/".join(re.findall(r"([^|:]+):", metadata.get("langgraph_checkpoint_ns", "")))


def _question_in(value: JsonValue) -> RecordedQuestion | None:
    """Describe the value of an interrupt; None if its run only waits for its saga."""
    match value:
        case {"countermand_approval": _} | {"pending": {"step_no": int()}}:
            return None
        case {"action_requests": list(actions), "review_configs": _}:
            # LangChain's ``HumanInTheLoopMiddleware`` asks about several calls at once.
            calls: JsonValue = [{"tool": each["name"], "args": each["args"]} for each in cast("list[Any]", actions)]
            return RecordedQuestion(value=calls, is_approval=True)
        case _:
            return RecordedQuestion(value=value)


def _recorded_command(command: Command[Any]) -> JsonValue:
    """Where a command leads, and what it changes."""
    targets: Sequence[object] = [command.goto] if isinstance(command.goto, str | Send) else command.goto
    goto = [{each.node: _changes_in(each.arg)} if isinstance(each, Send) else each for each in targets]
    return for_recording({"graph": command.graph, "goto": goto, "update": _changes_in(command.update)})


def _changes_in(update: object) -> object:
    """An update with only the texts of its new messages. A handoff passes on the whole conversation too."""
    match cast("Mapping[str, Any]", update):
        case {"messages": [*messages], **others}:
            new = new_messages(map(vars, convert_to_messages(messages)))
            # LangGraph counts these down from a limit that depends on how the graph is run.
            others.pop("remaining_steps", None)
            return others | {"messages": [message.text for message in new]}
        case _:
            return update


def _reply_in(output: object) -> object:
    match cast("Mapping[str, Sequence[object]]", output):
        case {"messages": [*_, BaseMessage() as last]}:
            return last.text
        case _:
            return output


def for_recording(value: object) -> JsonValue:
    """Any value as JSON, with its secrets masked."""
    return masked_for_file(map_texts(as_json(value), well_formed))


def new_messages(prompt: Iterable[Mapping[str, Any]], *, masks: bool = True) -> tuple[RecordedPromptMessage, ...]:
    """The messages of a prompt that follow the model's last response, except system messages.

    Args:
        prompt: The fields of each message.
        masks: Whether to mask secrets in the texts.
    """
    new: list[Mapping[str, Any]] = []
    for message in prompt:
        is_response = message["type"].lower().startswith("ai")  # A streamed one has the type "AIMessageChunk".
        if is_response:
            new.clear()
        elif message["type"] != "system":
            new.append(message)
    return tuple(_as_new_message(message, masks=masks) for message in new)


def _digest_of_instructions(prompt: Iterable[BaseMessage]) -> str:
    """Digest a prompt's system messages, without the current date and time that many of them state."""
    text = "\n".join(message.text for message in prompt if message.type == "system")
    return fast_digest(_DATE_OR_TIME.sub("", text))[-12:]


def _as_new_message(message: Mapping[str, Any], *, masks: bool) -> RecordedPromptMessage:
    """Reduce a message to its text; and, if it answers a call, to that call's tool and id."""
    content = for_recording(message["content"]) if masks else as_json(message["content"])
    text = content if isinstance(content, str) else json.dumps(content, ensure_ascii=False)
    call_id = message.get("tool_call_id")
    if not call_id:
        return RecordedPromptMessage(text=text, tool="", call="")
    return RecordedPromptMessage(text=text, tool=message.get("name") or "", call=call_id)


def recorded_response(response: BaseMessage) -> JsonObject:
    """The fields of a model's response that a graph reads, including the finish reason from its metadata."""
    kept = {name: value for name, value in vars(response).items() if name in _RESPONSE_FIELDS and value}
    metadata: dict[str, Any] = vars(response)["response_metadata"]
    finish = {name: metadata[name] for name in _FINISH if name in metadata}
    if finish:
        kept["response_metadata"] = finish
    return cast("JsonObject", as_json(kept))


def results_of(invocation: ToolInvocation) -> AnyResultSerializer:
    """The codec that records all of what a tool returns. The saga's own may keep only a part, with ``record=``."""
    annotation = hints_of(code_of(invocation.tool.wrapped)).get("return", Any)
    return AnyResultSerializer(result_type(annotation))


@contextmanager
def never_failing() -> Generator[None]:
    """Log errors instead of raising them: a recording must not change how its run ends."""
    try:
        yield
    except Exception as error:  # noqa: BLE001 - see above
        logging.getLogger("countermand").warning(
            "a part of a run was not recorded (%s). The run is not affected: fix that error to get recordings",
            masked_for_log(repr(error)),
        )


def recorded_result(results: AnyResultSerializer, value: object) -> JsonObject:
    """A result as masked JSON, together with the exact form that restores its Python types, if that has no secret."""
    whole: dict[str, Any] = results.record(value).model_dump(mode="json")
    exact = whole.pop(EXACT_VALUE, None)
    shown = cast("JsonObject", for_recording(whole))
    if not exact:
        return shown

    # The exact form is encoded, so a secret in it can't be masked, and we drop that form instead. A result has a secret
    # if masking has changed it, or if it has a class like ``SecretStr``, which hides its value only in the JSON.
    _encoding, _data, *class_names = exact
    has_secret = shown != whole or any("Secret" in name for name in class_names)
    return shown if has_secret else shown | {EXACT_VALUE: exact}


def _resume_values_in(given: object) -> dict[str, object]:
    resume = cast("Any", given).resume if isinstance(given, Command) else None
    if resume is None:
        return {}
    return resume if names_interrupts(cast("object", given)) else {"": resume}


def _settings_in(config: RunnableConfig) -> dict[str, object]:
    """The application's plain values in a run's ``configurable``, without those that only fit this very run."""
    of_this_run = ("__", "checkpoint_", "idempotency_key")
    return {
        name: value
        for name, value in config.get("configurable", {}).items()
        if _is_plain(value) and not name.startswith(of_this_run)
    }


def _is_plain(value: object) -> bool:
    """Whether a value is JSON, unlike a connection or a client."""
    try:
        _JSON.validate_python(value, strict=True)
    except ValidationError:
        return False
    return True


def _as_state(state: object) -> object:
    """A state with its messages as plain dicts, which LangGraph accepts as input. Any other state is left as it is."""
    values = cast("dict[str, Any]", state) if isinstance(state, dict) else getattr(state, "__dict__", None)
    messages = None if values is None else values.get("messages")
    if values is None or not isinstance(messages, list):
        return cast("object", state)
    return values | {"messages": [_as_plain_message(message) for message in cast("list[object]", messages)]}


def _as_plain_message(message: object) -> object:
    """A message as a dict, without its metadata and its empty fields. It needs its content even if that is empty."""
    if not isinstance(message, BaseMessage):
        return message
    plain = {name: value for name, value in vars(message).items() if value and "metadata" not in name}
    return plain | {"content": vars(message)["content"]}
