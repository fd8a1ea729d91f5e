"""Spans for the workflows of sagas, and for the model calls of served graphs. ``saga/pipeline`` traces the tools."""

from collections.abc import Generator
from contextlib import closing, contextmanager
from typing import Any, NamedTuple, override
from uuid import UUID

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.messages import AIMessageChunk
from langchain_core.outputs import LLMResult
from langchain_core.runnables import RunnableConfig
from langchain_core.runnables.config import var_child_runnable_config
from opentelemetry import context, trace
from opentelemetry.context import Context
from opentelemetry.trace import Span, SpanKind
from temporalio import activity, workflow
from temporalio.contrib.opentelemetry import OpenTelemetryInterceptor
from temporalio.plugin import SimplePlugin
from temporalio.worker import (
    ActivityInboundInterceptor,
    ExecuteActivityInput,
    ExecuteWorkflowInput,
    HandleUpdateInput,
    Interceptor,
    StartActivityInput,
    WorkflowInboundInterceptor,
    WorkflowInterceptorClassInput,
    WorkflowOutboundInterceptor,
)

from countermand.agents.chat.session_state import AcceptedTurn, TurnRequest
from countermand.agents.chat.turn_io import TurnInput, TurnResult
from countermand.agents.chat.workflows.chat_session import ANSWER_MESSAGE
from countermand.agents.chat.workflows.run_io import GraphRunInput
from countermand.agents.langgraph.calls.task_context import agent_in
from countermand.agents.langgraph.tracking.model_calls import model_in, response_message
from countermand.agents.models.finish_reasons import finish_of
from countermand.agents.models.names import reports_finish_reason
from countermand.saga.model.ids import BATCH_TYPE, SETTLE_TYPE, saga_id_of
from countermand.saga.model.reports import SagaReport
from countermand.saga.model.toolset import bound
from countermand.saga.pipeline.spans import context_of, mark_failed, mark_saga_state, tracer
from countermand.saga.workflows.messages import ApplicationSagaInput, TransactionResult

_WITHOUT_SPAN = frozenset(
    {
        "ChatSession",
        BATCH_TYPE,
        "StoredData",
        SETTLE_TYPE,
        "RetryActivity",
    }
)
"""Workflows that live long, or are not about one saga."""


class TracingPlugin(SimplePlugin):
    """Traces every turn and every saga: pass it to ``Client.connect`` after ``CountermandPlugin``.

    The global tracer provider must come from ``temporalio.contrib.opentelemetry.create_tracer_provider``.
    """

    def __init__(self) -> None:
        super().__init__("countermand.TracingPlugin", interceptors=[OpenTelemetryInterceptor(), _SpanInterceptor()])


class _SpanInterceptor(Interceptor):
    """Adds the spans. It runs inside Temporal's OpenTelemetry interceptor, which propagates the current span."""

    @override
    def intercept_activity(self, next: ActivityInboundInterceptor) -> ActivityInboundInterceptor:
        return _ModelSpanInbound(next)

    @override
    def workflow_interceptor_class(self, input: WorkflowInterceptorClassInput) -> type[WorkflowInboundInterceptor]:
        return _SagaSpanInbound


class _ModelSpanInbound(ActivityInboundInterceptor):
    """Traces the model calls of a served graph."""

    @override
    async def execute_activity(self, input: ExecuteActivityInput) -> Any:
        request = input.args[0] if input.args else None
        if isinstance(request, GraphRunInput):
            return await self._run_graph(input)
        if isinstance(request, TurnRequest) and activity.info().activity_type == ANSWER_MESSAGE:
            attributes = {"gen_ai.operation.name": "invoke_agent", "gen_ai.conversation.id": request.session}
            with tracer.start_as_current_span(f"invoke_agent {request.graph.name}", attributes=attributes):
                return await self._run_graph(input)
        return await super().execute_activity(input)

    async def _run_graph(self, given: ExecuteActivityInput) -> object:
        # A graph's model calls are not activities, so a LangChain callback traces them.
        with (
            closing(_ModelSpanCallbacks()) as spans,
            bound(var_child_runnable_config, RunnableConfig(callbacks=[spans])),
        ):
            return await super().execute_activity(given)


class _OpenModelSpan(NamedTuple):
    """A model call that has not ended yet."""

    span: Span
    model: str


_UNKNOWN_CALL = _OpenModelSpan(trace.INVALID_SPAN, "")
"""Stands for a call whose start was not seen, such as a call to a non-chat model. Its span records nothing."""


class _ModelSpanCallbacks(BaseCallbackHandler):
    """The spans of one run's model calls."""

    # LangChain's options: call this handler directly, not in a thread, and not for nodes and other chains.
    run_inline = True
    ignore_chain = True  # pyright: ignore[reportAssignmentType, reportIncompatibleMethodOverride]

    def __init__(self) -> None:
        # A served graph runs on another event loop, without the context of its activity. So the parent is saved now.
        self._turn = context.get_current()
        self._open: dict[UUID, _OpenModelSpan] = {}

    @override
    def on_chat_model_start(
        self, *args: Any, run_id: UUID, metadata: dict[str, Any] | None = None, **kwargs: Any
    ) -> None:
        metadata = metadata or {}
        model, name = model_in(metadata)
        attributes = {"gen_ai.operation.name": "chat", "gen_ai.request.model": name}
        if agent := agent_in(metadata):
            attributes["gen_ai.agent.name"] = agent
        span = tracer.start_span(f"chat {name}", self._turn, SpanKind.CLIENT, attributes)
        self._open[run_id] = _OpenModelSpan(span, model)

    @override
    def on_llm_end(self, response: LLMResult, *, run_id: UUID, **kwargs: Any) -> None:
        span, model = self._open.pop(run_id, _UNKNOWN_CALL)
        if message := response_message(response):
            # If the provider always gives a finish reason, a response without one was cut off.
            expected = reports_finish_reason(model, streamed=isinstance(message, AIMessageChunk))
            finish_reason = finish_of(message, reason_expected=expected)
            span.set_attribute("gen_ai.response.finish_reasons", [finish_reason.value])
            if usage := message.usage_metadata:
                span.set_attribute("gen_ai.usage.input_tokens", usage["input_tokens"])
                span.set_attribute("gen_ai.usage.output_tokens", usage["output_tokens"])
        span.end()

    @override
    def on_llm_error(self, error: BaseException, *, run_id: UUID, **kwargs: Any) -> None:
        span = self._open.pop(run_id, _UNKNOWN_CALL).span
        mark_failed(span, type(error).__name__)
        span.end()

    def close(self) -> None:
        """End the spans of calls that were cancelled, which LangChain does not always report."""
        for call in list(self._open.values()):
            call.span.end()


class _SagaSpanInbound(WorkflowInboundInterceptor):
    """A span for each saga. A turn belongs to the trace in which its message was sent."""

    def __init__(self, inner: WorkflowInboundInterceptor) -> None:
        super().__init__(inner)
        # In a session: the trace in which each message was sent, by the number of its turn.
        self._senders: dict[int, Context] = {}
        # In the saga of a graph or a block: the context of its span.
        self._saga: Context | None = None

    @override
    def init(self, outbound: WorkflowOutboundInterceptor) -> None:
        super().init(_TurnSpanOutbound(outbound, self._senders))

    @override
    async def handle_update_handler(self, input: HandleUpdateInput) -> Any:
        if self._saga is not None:
            # Calls arrive as updates, from code that runs without the saga's context.
            with _attached(self._saga):
                return await super().handle_update_handler(input)
        accepted = await super().handle_update_handler(input)
        if isinstance(accepted, AcceptedTurn):
            # A session has accepted a message. If the message is a repeat, the first sender keeps the turn.
            self._senders.setdefault(accepted.turn, context.get_current())
        return accepted

    @override
    async def execute_workflow(self, input: ExecuteWorkflowInput) -> Any:
        info = workflow.info()
        if info.workflow_type in _WITHOUT_SPAN:
            return await super().execute_workflow(input)

        start = input.args[0] if input.args else None
        name = f"saga {info.workflow_type}"
        attributes = {"countermand.saga.id": saga_id_of(info.workflow_id)}
        # The span of a chat turn belongs to its first run, since it may have no saga.
        if isinstance(start, TurnInput) and not start.message_id:
            name = f"invoke_agent {start.graph.name}"
            attributes["gen_ai.operation.name"] = "invoke_agent"

        # A run's requests are sent from another thread, which does not have its trace context.
        traceparent = start.traceparent if isinstance(start, TurnInput | ApplicationSagaInput) else ""
        parent = context_of(traceparent) if traceparent else None
        with tracer.start_as_current_span(name, parent, attributes=attributes) as span:
            self._saga = context.get_current() if isinstance(start, TurnInput | ApplicationSagaInput) else None
            result = await super().execute_workflow(input)
            match result:
                case TurnResult(saga=report) | TransactionResult(report=report) | (SagaReport() as report):
                    mark_saga_state(span, report)
                case _:
                    pass
            return result


class _TurnSpanOutbound(WorkflowOutboundInterceptor):
    """Starts each turn in the trace of its message."""

    def __init__(self, inner: WorkflowOutboundInterceptor, senders: dict[int, Context]) -> None:
        super().__init__(inner)
        self._senders = senders

    @override
    def start_activity(self, input: StartActivityInput) -> workflow.ActivityHandle[Any]:
        match input.args:
            case [TurnRequest(turn=turn), *_] if turn in self._senders:
                with _attached(self._senders[turn]):
                    return super().start_activity(input)
            case _:
                return super().start_activity(input)


@contextmanager
def _attached(parent: Context) -> Generator[None]:
    token = context.attach(parent)
    try:
        yield
    finally:
        context.detach(token)
