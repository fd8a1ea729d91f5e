"""Summaries of a conversation that say what its transactions did."""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

from langchain.agents.middleware import AgentMiddleware, SummarizationMiddleware
from langchain.agents.middleware.types import ExtendedModelResponse, ModelRequest, ModelResponse
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AnyMessage, BaseMessage, RemoveMessage, ToolMessage
from langchain_core.runnables import ensure_config
from langgraph.types import Command
from typing_extensions import override

from countermand.agents.langgraph.calls.scope import CallScope
from countermand.agents.langgraph.threads.thread import SAGA_REF_KEY, CheckpointSagaRef
from countermand.agents.langgraph.transaction.transaction import Transaction
from countermand.agents.messages import NoticeKind, as_notice, cut_text
from countermand.agents.middleware.ledger_summary import describe_transactions, transactions_of
from countermand.agents.models.failures import is_overflow
from countermand.saga.client.loop_bridge import AsyncCaller, SyncCaller, WaitingCaller
from countermand.saga.model.errors import CountermandError
from countermand.tools.adapters.saga_tool import current_scope

_NOTE_CHARACTERS = 4_000
"""The length to which the list of a conversation's transactions is cut."""

_RESULT_CHARACTERS = 500
"""The length to which a tool's result is cut, if summaries do not make a request short enough."""

_SHORTENINGS = 3
"""How often a request that is too long is repeated after a summary of its older half, before its results are cut."""

_Request = ModelRequest[Any]
_Response = ModelResponse[Any] | ExtendedModelResponse[Any]
_Summarizer = SummarizationMiddleware[Any, Any]


class LedgerSummaryMiddleware(AgentMiddleware[Any, Any, Any]):
    """LangChain's ``SummarizationMiddleware``, with the same arguments, for a wrapped agent.

    A summary may omit or invent an effect, so each one ends with the conversation's transactions, as recorded.
    It also summarizes when the provider rejects a request as too long, and then repeats the request. If that is not
    enough, it cuts the long tool results in that request; the state keeps them whole.

    Example::

        summaries = LedgerSummaryMiddleware(model, trigger=("tokens", 50_000))
        agent = sagas.wrap(create_agent(model, [book_flight], middleware=[summaries]))
    """

    def __init__(self, model: str | BaseChatModel, **options: Any) -> None:  # noqa: ANN401 - LangChain's
        self._options = options
        self._when_due: _Summarizer = SummarizationMiddleware(model, **options)

    @override
    def wrap_model_call(self, request: _Request, handler: Callable[[_Request], ModelResponse[Any]]) -> _Response:
        sent = _summarized(self._when_due, request) or request
        for shortenings in range(_SHORTENINGS + 1):
            try:
                return _keeping_summary(handler(sent), request, sent)
            except Exception as error:
                if not is_overflow(error):
                    raise
            shorter = _summarized(self._halving(sent), sent) if shortenings < _SHORTENINGS else None
            if shorter is None:
                break
            sent = shorter
        return _keeping_summary(handler(_with_cut_results(sent)), request, sent)

    @override
    async def awrap_model_call(
        self, request: _Request, handler: Callable[[_Request], Awaitable[ModelResponse[Any]]]
    ) -> _Response:
        sent = await _asummarized(self._when_due, request) or request
        for shortenings in range(_SHORTENINGS + 1):
            try:
                return _keeping_summary(await handler(sent), request, sent)
            except Exception as error:
                if not is_overflow(error):
                    raise
            shorter = await _asummarized(self._halving(sent), sent) if shortenings < _SHORTENINGS else None
            if shorter is None:
                break
            sent = shorter
        return _keeping_summary(await handler(_with_cut_results(sent)), request, sent)

    def _halving(self, request: _Request) -> _Summarizer:
        """Build a summarizer that is due at once, and keeps the newer half of a request's tokens."""
        keep = ("tokens", self._when_due.token_counter(request.messages) // 2 + 1)
        options: dict[str, Any] = self._options | {"trigger": ("messages", 1), "keep": keep}
        return SummarizationMiddleware(self._when_due.model, **options)


def _summarized(summarizer: _Summarizer, request: _Request) -> _Request | None:
    """Return a request with a summary in place of its older messages; None if no summary is due."""
    update = summarizer.before_model({"messages": request.messages}, request.runtime)
    if update is None:
        return None
    transaction = _transaction()
    add_note = partial(_with_note, transaction, _earlier_sagas(), update["messages"])
    return request.override(messages=SyncCaller(transaction.engine.submit, add_note).wait())


async def _asummarized(summarizer: _Summarizer, request: _Request) -> _Request | None:
    update = await summarizer.abefore_model({"messages": request.messages}, request.runtime)
    if update is None:
        return None
    transaction = _transaction()
    add_note = partial(_with_note, transaction, _earlier_sagas(), update["messages"])
    return request.override(messages=await AsyncCaller(transaction.engine.submit, add_note).wait())


def _with_cut_results(request: _Request) -> _Request:
    def shortened(message: AnyMessage) -> AnyMessage:
        if not isinstance(message, ToolMessage):
            return message
        return message.model_copy(update={"content": cut_text(message.text, _RESULT_CHARACTERS)})

    return request.override(messages=[shortened(message) for message in request.messages])


def _keeping_summary(response: ModelResponse[Any], request: _Request, sent: _Request) -> _Response:
    """Put the summary into the state, in place of the messages that it covers."""
    if sent is request:
        # No summary was made.
        return response
    summary, *kept = sent.messages
    covered = {message.id for message in request.messages} - {message.id for message in kept}
    ids = [message.id for message in request.state["messages"] if message.id and message.id in covered]
    update: list[BaseMessage] = []
    if ids:
        # With the id of the first covered message, the summary takes that message's place. A new one would come last.
        update = [summary.model_copy(update={"id": ids[0]}), *map(RemoveMessage, ids[1:])]
    return ExtendedModelResponse(response, Command(update={"messages": update}))


def _transaction() -> Transaction:
    scope = current_scope()
    if not isinstance(scope, CallScope):
        raise CountermandError("LedgerSummaryMiddleware needs a wrapped graph: pass the agent to sagas.wrap()")
    return scope.transaction


def _earlier_sagas() -> Sequence[str]:
    """The earlier sagas of the run's thread whose effects may remain."""
    ref_json = ensure_config().get("metadata", {}).get(SAGA_REF_KEY)
    if ref_json is None:
        return ()
    saga_ref = CheckpointSagaRef.model_validate_json(ref_json)
    return (*saga_ref.committed, *saga_ref.unresolved)


async def _with_note(
    transaction: Transaction, earlier_sagas: Sequence[str], update: Sequence[AnyMessage], _caller: WaitingCaller
) -> list[AnyMessage]:
    """Return the messages of a summarizer's ``update``, with the conversation's transactions listed in the summary."""
    _removal_of_all, summary, *kept = update
    client = await transaction.engine.client()
    remote = transaction.saga_client
    # A served run has no saga ref. Its session knows the earlier sagas.
    session = remote.start.session
    sagas = list(await transactions_of(client, session) if session else earlier_sagas)
    if remote.started and remote.id not in sagas:
        report = await remote.status()
        if report.steps:
            sagas.append(remote.id)

    note = await describe_transactions(client, sagas, characters=_NOTE_CHARACTERS)
    summary.content = f"{summary.text}\n\n{note}"
    return [as_notice(summary, NoticeKind.SUMMARY), *kept]
