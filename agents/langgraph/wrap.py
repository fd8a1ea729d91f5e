# LangGraph's graphs and states are partly untyped.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false
"""``wrap``: a graph of the same class, each of whose runs is a saga.

Every way to run a graph leads through ``stream`` or ``astream``. So a subclass overrides these two, which are the sync
and the async edge of a ``WrappedGraphRun``, and nothing of LangGraph itself is changed.

Each wrapped graph and each ``transaction()`` block adds a ``CallScope``, through which tools find their transaction.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Generator, Iterator, Mapping, Sequence
from contextlib import aclosing, closing, suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from types import CoroutineType, FunctionType, NoneType
from typing import Any, cast, override

from langchain_core.runnables import Runnable, RunnableConfig, RunnableLambda, ensure_config
from langgraph.cache.base import BaseCache, FullKey, Namespace
from langgraph.checkpoint.base import CheckpointTuple
from langgraph.graph import StateGraph
from langgraph.pregel import Pregel
from langgraph.types import Command, GraphOutput, StateSnapshot

from countermand.agents.langgraph.calls.scope import CallScope, task_ids
from countermand.agents.langgraph.graph_tools import check_reviews, tools_in
from countermand.agents.langgraph.internals import (
    CACHE,
    STRUCTURED_RESPONSE,
    AnyGraph,
    as_output,
    check_supported,
    configured,
    has_returned,
    is_result,
)
from countermand.agents.langgraph.options import CHOSEN_ROLLBACK, TransactionOptions, nest
from countermand.agents.langgraph.run import WrappedGraphRun
from countermand.agents.langgraph.stream_chunks import RunResult, StreamChunkFormat
from countermand.agents.langgraph.thread_run import new_run
from countermand.agents.langgraph.threads.idempotent_requests import FinalRunOutput, RunArguments, RunResultSerializer
from countermand.agents.langgraph.threads.last_question import with_question
from countermand.agents.langgraph.threads.thread import WRITER
from countermand.agents.langgraph.tracking.tasks import MAY_CONTINUE
from countermand.agents.langgraph.transaction.message_forms import in_form_of
from countermand.agents.langgraph.transaction.rollback_notices import (
    notice_messages,
    reply_notice_message,
    with_notice,
)
from countermand.agents.langgraph.transaction.transaction import Transaction, TransactionFinished
from countermand.saga.client.loop_bridge import AsyncCaller, SyncCaller
from countermand.saga.client.run_throttle import RunThrottle
from countermand.saga.model.errors import CountermandError, SagaFailed, SagaRolledBack
from countermand.saga.model.reports import SagaReport, SagaState, undid_nothing
from countermand.saga.model.tool_spec import check_results_are_judged
from countermand.saga.model.types import JsonObject
from countermand.tools.adapters.saga_tool import SCOPE, TransactionScope, current_scope

_REPEAT = "countermand_repeat"
"""The name of the node from which a stream has the result of a repeated request."""

_MISTAKES = (StateGraph, Runnable, FunctionType, CoroutineType, NoneType)
"""What people pass to ``wrap`` by mistake."""

_Pairs = Mapping[FullKey, tuple[object, int | None]]


@dataclass(frozen=True)
class WrapArguments:
    """The arguments of ``wrap``.

    Attributes:
        application: The ``Countermand`` that has wrapped the graph. None if it was wrapped only to be served.
        begin: Begins a transaction of that application.
        throttle: Returns the throttle that delays new async runs while the process is overloaded. None for served runs,
            whose sagas already exist.
        always_raises: Whether a rollback raises despite ``on_rollback``, for a caller that would not see a notice.
    """

    application: object
    begin: Callable[[TransactionOptions], Transaction]
    options: TransactionOptions
    throttle: Callable[[], RunThrottle] | None = None
    always_raises: bool = False


def wrap[GraphT: AnyGraph](graph: GraphT, wrapping: WrapArguments) -> GraphT:
    """Return a copy of the graph whose runs are sagas. ``Countermand.wrap`` describes the options."""
    # A mock with a ``spec`` passes ``isinstance``.
    kind = cast("type[object]", type(graph))
    if not issubclass(kind, Pregel):
        if issubclass(kind, _MISTAKES):
            raise TypeError(f"wrap takes a compiled graph or an entrypoint, not a {kind.__name__}: call compile()")
        # This is a test's mock of a graph. A declared tool that it calls raises ``NoTransaction``.
        return graph
    if wrapping_of(graph):
        raise ValueError(f"the graph {graph.name!r} is already wrapped: wrap the original")
    if wrapping.options.on_rollback == "return" and "messages" not in graph.output_channels:
        raise ValueError(f"on_rollback='return' needs 'messages' in the output of {graph.name!r}, for the notice")
    check_supported()
    check_reviews(graph)
    check_results_are_judged(tools_in(graph).values())
    for inner in nested_options(graph):
        nest(inner, [wrapping.options], in_graph=True)
    # On the class, the wrapping survives LangGraph's copies of the graph.
    subclass = type(
        type(graph).__name__,
        (_SagaGraphMixin, type(graph)),
        {"_wrapping": wrapping, "countermand_results": RunResultSerializer(graph)},
    )
    wrapped: Any = object.__new__(subclass)
    vars(wrapped).update(vars(graph))
    return wrapped


def wrapping_of(graph: object) -> WrapArguments | None:
    """Return the arguments with which a graph was wrapped, or None if it is not wrapped."""
    return graph._wrapping if isinstance(graph, _SagaGraphMixin) else None  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]


def unwrap(graph: AnyGraph) -> AnyGraph:
    """Return a copy of a wrapped graph as it was before ``wrap``."""
    plain: Any = object.__new__(type(graph).__bases__[-1])
    vars(plain).update(vars(graph))
    return plain


def nested_options(graph: AnyGraph) -> Iterator[TransactionOptions]:
    """Yield the options of the wrapped graphs that are nodes of a graph, at any depth.

    A graph that a node's function or a tool invokes is only seen when it starts.
    """
    for node in graph.nodes.values():
        if wrapping := wrapping_of(node.bound):
            yield wrapping.options
        if isinstance(node.bound, Pregel):
            yield from nested_options(node.bound)


class _SagaGraphMixin:
    """The mixin that makes a graph's runs sagas. ``invoke`` is overridden only to attach the report to the result.

    LangGraph passes unknown options on to ``stream``, where ``_SagaStream`` takes ``_ended`` and ``_wrapping`` out
    again. ``_ended`` is a list to which the stream adds the saga's outcome. ``_wrapping`` replaces the graph's for one
    run.
    """

    _wrapping: WrapArguments
    countermand_results: RunResultSerializer

    def invoke(self, input: object, config: RunnableConfig | None = None, **options: object) -> object:  # noqa: A002 - LangGraph's name
        ended: list[TransactionFinished] = []
        return _with_report(cast("Any", super()).invoke(input, config, _ended=ended, **options), ended)

    async def ainvoke(self, input: object, config: RunnableConfig | None = None, **options: object) -> object:  # noqa: A002
        ended: list[TransactionFinished] = []
        return _with_report(await cast("Any", super()).ainvoke(input, config, _ended=ended, **options), ended)

    def stream(self, input: object, config: RunnableConfig | None = None, **options: object) -> Iterator[object]:  # noqa: A002
        stream = _SagaStream(cast("AnyGraph", self), self._wrapping, input, config, options)
        return stream.chunks(cast("Any", super()).stream)

    def astream(self, input: object, config: RunnableConfig | None = None, **options: object) -> AsyncGenerator[object]:  # noqa: A002
        stream = _SagaStream(cast("AnyGraph", self), self._wrapping, input, config, options)
        return stream.achunks(cast("Any", super()).astream)

    def astream_events(self, *given: object, **options: object) -> object:
        # Before v3, the reader takes the result from the event ``on_chain_end``, which precedes a rollback. Only an
        # error can correct that result. The events of v3 are made of the chunks of ``astream``, which have the notice.
        if options.get("version") != "v3":
            options["_wrapping"] = replace(self._wrapping, always_raises=True)
        return cast("Any", super()).astream_events(*given, **options)

    # Every snapshot of LangGraph's comes from these two. Overriding ``get_state`` would cost it a second read.

    def _prepare_state_snapshot(
        self, config: RunnableConfig, saved: CheckpointTuple | None, *more: object, **options: object
    ) -> StateSnapshot:
        return with_question(cast("Any", super())._prepare_state_snapshot(config, saved, *more, **options), saved)  # noqa: SLF001

    async def _aprepare_state_snapshot(
        self, config: RunnableConfig, saved: CheckpointTuple | None, *more: object, **options: object
    ) -> StateSnapshot:
        state = await cast("Any", super())._aprepare_state_snapshot(config, saved, *more, **options)  # noqa: SLF001
        return with_question(state, saved)


class _SagaStream:
    """One call of ``stream`` or ``astream``: LangGraph's chunks, and the saga's own in the same format."""

    def __init__(
        self,
        graph: AnyGraph,
        wrapping: WrapArguments,
        given: object,
        config: RunnableConfig | None,
        options: dict[str, Any],
    ) -> None:
        self._is_streamed = "_ended" not in options
        self._ended: list[TransactionFinished] = options.pop("_ended", [])
        self._wrapping: WrapArguments = options.pop("_wrapping", wrapping)
        self._graph = graph
        self._input = given
        # LangChain takes an entry that is None for a missing one.
        entries = (config or {}).items()
        self._config = cast("RunnableConfig", {name: value for name, value in entries if value is not None})
        self._options = options
        self._output_keys: str | Sequence[str] = options.get("output_keys") or graph.stream_channels_asis
        self._chunks = StreamChunkFormat(graph, options)
        self._withheld: list[object] = []
        # A stream that a block has opened belongs to that block, even if it is read after the block's end.
        self._opened_in = _open(current_scope(config))

    def chunks(self, original: Callable[..., Generator[object]]) -> Generator[object]:
        """Run the graph as a saga, and yield the chunks of ``stream``."""
        run = self._begin()
        if run is None:
            # This graph is within another, whose run begins and ends the saga.
            yield from original(self._input, self._config, **self._options)
            return

        submit = run.transaction.engine.submit
        error = None
        try:
            if run.must_begin:
                beginning = SyncCaller(submit, run.begin)
                yield from self._progress_of(beginning)
                beginning.outcome.result()
            config = self._with_scope(run.config, run.scope)
            source = self._repeated(run.repeated) if run.repeated else original(run.input, config, **self._options)
            with closing(source) as chunks:
                for chunk in chunks:
                    if self._withholds(run, chunk):
                        continue
                    if run.must_save:
                        SyncCaller(submit, run.save).wait()
                    with run.yielding_chunk():
                        yield self._chunks.observe(chunk)
        except Exception as raised:  # noqa: BLE001 - raised again after the rollback
            error = raised
        except BaseException as stop:
            # The reader has left the stream, or the run was cancelled. No further chunk may be yielded.
            # A stream that was left may be closed only after the application, whose engine then takes no more work.
            if run.transaction.engine.running:
                SyncCaller(submit, partial(run.end, stop)).wait()
            raise

        ending = SyncCaller(submit, partial(run.end, error))
        yield from self._progress_of(ending)
        yield from self._conclude(run, ending.outcome.result(), error)

    async def achunks(self, original: Callable[..., AsyncGenerator[object]]) -> AsyncGenerator[object]:  # noqa: C901, PLR0912 - it has no 'yield from'
        """Run the graph as a saga, and yield the chunks of ``astream``. The steps are those of ``chunks``."""
        await self._wait_to_start()
        run = self._begin()
        if run is None:
            async with aclosing(original(self._input, self._config, **self._options)) as chunks:
                async for chunk in chunks:
                    yield chunk
            return

        submit = run.transaction.engine.submit
        error = None
        try:
            if run.must_begin:
                beginning = AsyncCaller(submit, run.begin)
                async with aclosing(self._aprogress_of(beginning)) as chunks:
                    async for chunk in chunks:
                        yield chunk
                beginning.outcome.result()
            config = self._with_scope(run.config, run.scope)
            source = self._arepeated(run.repeated) if run.repeated else original(run.input, config, **self._options)
            async with aclosing(source) as chunks:
                async for chunk in chunks:
                    if self._withholds(run, chunk):
                        continue
                    if run.must_save:
                        await AsyncCaller(submit, run.save).wait()
                    with run.yielding_chunk():
                        yield self._chunks.observe(chunk)
        except Exception as raised:  # noqa: BLE001 - raised again after the rollback
            error = raised
        except BaseException as stop:
            if run.transaction.engine.running:
                await AsyncCaller(submit, partial(run.end, stop)).wait_for_cleanup()
            raise

        ending = AsyncCaller(submit, partial(run.end, error))
        try:
            async with aclosing(self._aprogress_of(ending)) as chunks:
                async for chunk in chunks:
                    yield chunk
        except asyncio.CancelledError:
            # The saga ends in any case. The caller may close its checkpointer or its loop as soon as this returns.
            with suppress(CountermandError):
                await ending.wait_for_cleanup()
            raise
        for chunk in self._conclude(run, ending.outcome.result(), error):
            yield chunk

    # The beginning of a run.

    def _outer_scope(self) -> CallScope | None:
        """The scope of the open block or wrapped graph around this stream, if there is one."""
        return self._opened_in or _open(current_scope(self._config))

    async def _wait_to_start(self) -> None:
        """Wait while the process is overloaded, unless the run may belong to an open saga: those go first."""
        wrapping = self._wrapping
        is_nested = self._outer_scope() or task_ids(self._config)
        may_continue_saga = self._input is None or isinstance(self._input, Command) or wrapping.options.keep_open
        if wrapping.throttle and not (is_nested or may_continue_saga):
            await wrapping.throttle().enter()

    def _begin(self) -> WrappedGraphRun | None:
        """Create the run, or return None for a graph within another graph.

        Such a graph joins the saga of the outer one. If that is not wrapped, no declared tool can run.
        """
        outer = self._outer_scope()
        options = self._wrapping.options

        rollback = configured(self._graph, self._config, CHOSEN_ROLLBACK)
        if outer is not None:
            outer.transaction.check_rollback(rollback)

        is_within_graph = bool(task_ids(self._config))
        if is_within_graph:
            if outer is not None:
                options = replace(options, idempotency_key=self._own_idempotency_key(outer))
                self._config = self._with_scope(self._config, outer.for_subagent(options, self._config))
            return None

        # Within a block, the run uses the block's transaction. Otherwise it begins one, and will end it.
        owns = outer is None
        if outer is None:
            options = options.for_request(rollback)
            outer = CallScope(self._wrapping.begin(options), options)
            outer.transaction.choose_rollback(rollback)
            if options.progress and "custom" in self._chunks.modes:
                outer.transaction.progress.enable()

        results = cast("_SagaGraphMixin", self._graph).countermand_results
        context = self._options.get("context")
        start = RunArguments(
            self._graph, self._input, self._config, context, self._output_keys, results, self._is_streamed
        )
        return new_run(outer, options, start, owns=owns)

    def _own_idempotency_key(self, outer: CallScope) -> str | None:
        """The key in the config of a nested run, unless it has only inherited that of the outer run."""
        key = configured(self._graph, self._config, "idempotency_key")
        inherited = ensure_config().get("configurable", {}).get("idempotency_key")
        return None if key in (None, inherited, outer.transaction.request.key) else str(key)

    def _with_scope(self, config: RunnableConfig, scope: CallScope) -> RunnableConfig:
        """Add the scope in which the graph's tools find their transaction, and a cache that holds no effects."""
        settings = config.get("configurable", {})
        # Subgraphs inherit the entry, so that none uses a cache of its own, which could hold an effect.
        cache = settings.get(CACHE) or self._graph.cache
        added = {SCOPE: scope, CACHE: EffectFreeNodeCache(cache, scope.transaction) if cache else cache}
        metadata = {**config.get("metadata", {})}
        if scope.may_continue:
            # A ``rollback`` option says that refusals undo nothing. ``TaskTracker`` reads that from a task's metadata.
            metadata[MAY_CONTINUE] = True
        return config | {"configurable": settings | added, "metadata": metadata}

    # A request that is repeated.

    def _repeated(self, first: FinalRunOutput) -> Generator[object]:
        """Yield the chunks that give a repeated request the result of its first delivery."""
        output = self._stand_in(first.state).invoke(self._input, self._config)
        yield from self._chunks_of_repeat(output, first)

    async def _arepeated(self, first: FinalRunOutput) -> AsyncGenerator[object]:
        output = await self._stand_in(first.state).ainvoke(self._input, self._config)
        for chunk in self._chunks_of_repeat(output, first):
            yield chunk

    def _stand_in(self, state: dict[str, Any]) -> Runnable[object, object]:
        """Build a runnable that returns the state in the graph's place, so that ``astream_events`` sees a run."""
        keys = self._output_keys
        output = state.get(keys) if isinstance(keys, str) else {key: state[key] for key in keys if key in state}
        return RunnableLambda[object, object](lambda _: output, name=self._graph.name)

    def _chunks_of_repeat(self, output: object, first: FinalRunOutput) -> Iterator[object]:
        chunks = self._chunks
        if messages := first.state.get("messages"):
            yield from chunks.of("messages", (messages[-1], {"langgraph_node": _REPEAT}))
        yield from chunks.of("updates", {"__interrupt__": first.interrupts} if first.interrupts else {_REPEAT: output})
        yield from chunks.of("values", self._as_yielded(output), first.interrupts)

    def _as_yielded(self, output: object) -> object:
        """In version 2, LangGraph converts its output to the class of the graph's output schema."""
        is_typed = self._chunks.is_v2 and self._output_keys == self._graph.output_channels
        return as_output(self._graph, output) if is_typed else output

    # The end of a run.

    def _withholds(self, run: WrappedGraphRun, chunk: object) -> bool:
        """Keep the last chunks of a turn back until its saga has ended. Returns whether this is one of them."""
        if self._withheld or run.may_end_with_notice:
            self._withheld.append(chunk)
        return bool(self._withheld)

    def _conclude(
        self, run: WrappedGraphRun, finished: TransactionFinished | None, error: Exception | None
    ) -> Iterator[object]:
        """Yield the run's last chunks, and then give the saga's report to the last state that the reader has got."""
        yield from map(self._chunks.observe, self._last_chunks(run, finished, error))
        if finished is not None and isinstance(self._chunks.last_values, RunResult):
            self._chunks.last_values.report = finished.report

    def _last_chunks(
        self, run: WrappedGraphRun, finished: TransactionFinished | None, error: Exception | None
    ) -> Iterator[object]:
        """Raise the error with which the run ends, or yield the chunks that report its rollback.

        Args:
            run: The run that has ended.
            finished: How its transaction has ended; None if a block around the run decides that.
            error: What the graph has raised.
        """
        error = error or run.undeclared_pause
        if finished is None:
            if error is not None:
                raise error
            yield from self._rest_of_answer(run)
            return

        self._ended.append(finished)
        report = finished.report
        if error is not None and finished.paused and report is not None:
            error.add_note(f"Saga {report.id} is still open, and waits for its run to be resumed.")
        # Only a saga that has ended without a commit has a notice.
        if report is not None and finished.notice:
            yield from self._conclude_without_commit(run, finished, report, error)
        elif failure := error or finished.failure:
            raise failure
        else:
            yield from self._rest_of_answer(run)
            if run.question:
                yield from self._chunks.of("updates", {"__interrupt__": (run.question,)})
                yield from self._chunks.of("values", self._chunks.last_values, (run.question,))

    def _rest_of_answer(self, run: WrappedGraphRun) -> Iterator[object]:
        """Yield the last chunks of a run whose own answer stands, with a notice of anything that was undone."""
        chunks = self._chunks
        notice = "\n\n".join(filter(None, [run.earlier_notice, run.undo_notice]))
        told = with_notice(run.tracker.output, notice)
        if told is run.tracker.output:
            yield from self._withheld
            return

        output = self._as_yielded(told)
        yield from chunks.of_notice(reply_notice_message(notice))
        yield from chunks.of("updates", {WRITER: {"messages": told["messages"][-1:]}})
        yield from chunks.of("values", output)
        for chunk in self._withheld:
            # A state that is a dict may also have the run's interrupts.
            yield chunks.with_state(chunk, lambda state: state | told if isinstance(state, dict) else output)

    def _conclude_without_commit(
        self, run: WrappedGraphRun, finished: TransactionFinished, report: SagaReport, error: Exception | None
    ) -> Iterator[object]:
        """Tell the caller that the saga has not committed: by its own error, by ``SagaRolledBack``, or by a notice."""
        wants_error = self._wrapping.always_raises or self._wrapping.options.on_rollback == "raise"
        # In the default mode, a tool's fault ends the saga at once. In the others, it passes through the graph.
        is_fault = not wants_error and error is not None and run.transaction.is_fault(error)
        own_error = None if is_fault or isinstance(error, SagaRolledBack | SagaFailed) else error
        # The graph's own error is raised only if all is undone, or kept as the ``rollback`` option says. A caller may
        # try again after such an error, so effects that remain against its expectation raise ``SagaRolledBack``.
        if own_error is not None and report.state in {SagaState.COMPENSATED, SagaState.KEPT}:
            raise finished.note_on(own_error)
        if error is None and (undid_nothing(report) or finished.is_only_incomplete):
            # The run's end has undone no finished call: it had none, or they were kept. So its answer stands.
            yield from self._rest_of_answer(run)
            return

        notice = f"{run.earlier_notice}\n\n{finished.notice}" if run.earlier_notice else finished.notice
        # A graph that has raised has no output.
        state: Any = self._chunks.last_values if run.tracker.output is None else run.tracker.output
        messages = state.get("messages") if isinstance(state, dict) else None
        added = []
        if isinstance(messages, list):
            # The thread has the notice already if its run has been resumed, and has stopped in the same way.
            added = notice_messages(messages, report, notice) or [reply_notice_message(notice)]
            is_last = bool(messages) and getattr(messages[-1], "text", None) == notice
            state = {**state, "messages": [*messages, *([] if is_last else in_form_of(messages, added))]}
            if STRUCTURED_RESPONSE in state:
                # It was written before the rollback, and may confirm what is undone.
                state[STRUCTURED_RESPONSE] = None

        # A state that is returned without the notice would look like a success.
        lacks_notice = state is not None and not added
        if own_error or wants_error or lacks_notice:
            rolled_back = SagaRolledBack(report)
            rolled_back.state = state
            # If ``error`` is one of ours, this one replaces it, and takes over its cause.
            cause = own_error or finished.failure or (error.__cause__ if error else None)
            raise finished.note_on(rolled_back) from cause

        # Without a state, the notice is all that the caller gets.
        added = added or notice_messages([], report, notice)
        yield from self._chunks.of_notice(added[-1])
        yield from self._chunks.of("updates", {WRITER: {"messages": in_form_of(messages or (), added)}})
        if run.open_interrupts:
            yield from self._chunks.of("updates", {"__interrupt__": run.open_interrupts})
        yield from self._chunks.of("values", state or {"messages": added}, run.open_interrupts)

    def _progress_of(self, caller: SyncCaller[Any]) -> Iterator[object]:
        """Wait for work on the engine's loop, and yield its events as chunks."""
        with closing(caller.events()) as events:
            for event in events:
                yield from self._progress(event)

    async def _aprogress_of(self, caller: AsyncCaller[Any]) -> AsyncGenerator[object]:
        async with aclosing(caller.events()) as events:
            async for event in events:
                for chunk in self._progress(event):
                    yield chunk

    def _progress(self, event: JsonObject) -> list[object]:
        return self._chunks.of("custom", event) if self._wrapping.options.progress else []


def _open(scope: TransactionScope | None) -> CallScope | None:
    """Return a scope if its transaction still takes calls. A background job may have inherited one that has ended."""
    return scope if isinstance(scope, CallScope) and not scope.transaction.is_finished else None


def _with_report(result: object, ended: list[TransactionFinished]) -> object:
    """Attach the saga's report to what ``invoke`` returns, if that is a plain dict and the run had its own saga."""
    if isinstance(result, GraphOutput):
        return replace(result, value=_with_report(result.value, ended))
    if not ended or type(result) is not dict:
        return result
    state = RunResult(result)
    state.report = ended[0].report
    return state


class EffectFreeNodeCache(BaseCache[object]):
    """A graph's cache during one run, which stores nothing for a node that has made a step.

    A cache hit would give a run a booking that was undone, or that belongs to another run. Nor does it store
    anything after an untrusted read: the run with the hit would not know that a third party wrote the value.

    It has no hits while a task waits to be resumed. That task may have had effects, and has to go on by itself.
    """

    def __init__(self, cache: BaseCache[object], transaction: Transaction) -> None:
        super().__init__(serde=cache.serde)
        self._cache = cache
        self._calls = transaction.calls
        self._unfinished = transaction.run_state.unfinished
        self._reads = transaction.reads
        self._task_results = transaction.task_results

    @override
    def get(self, keys: Sequence[FullKey]) -> dict[FullKey, object]:
        return {} if self._unfinished.waiting else self._cache.get(keys)

    @override
    async def aget(self, keys: Sequence[FullKey]) -> dict[FullKey, object]:
        return {} if self._unfinished.waiting else await self._cache.aget(keys)

    @override
    def set(self, pairs: _Pairs) -> None:
        self._cache.set(self._without_steps(pairs))

    @override
    async def aset(self, pairs: _Pairs) -> None:
        await self._cache.aset(self._without_steps(pairs))

    @override
    def clear(self, namespaces: Sequence[Namespace] | None = None) -> None:
        self._cache.clear(namespaces)

    @override
    async def aclear(self, namespaces: Sequence[Namespace] | None = None) -> None:
        await self._cache.aclear(namespaces)

    def _without_steps(self, pairs: _Pairs) -> _Pairs:
        if self._reads.is_tainted:
            return {}
        # A key begins with its namespace, and a value with the task's writes, which may be a pause or a failure.
        return {key: value for key, value in pairs.items() if is_result(value[0]) and self._is_pure(key[0], value[0])}

    def _is_pure(self, namespace: Namespace, writes: object) -> bool:
        """Whether the node or ``@task`` that has written a result is known, and has made no call in this run."""
        match namespace:
            case (_, _, node):
                names = {node}
            case _:
                # The functional API does not name its task here, so that is found by the object that it has returned.
                names = {name for name, result in self._task_results if has_returned(writes, result)}
        # Another task may have taken a call over meanwhile.
        positions = [position for row in self._calls.rows for position in (row.position, *row.stored_in)]
        return bool(names) and names.isdisjoint(segment.node for segment in chain.from_iterable(positions))
