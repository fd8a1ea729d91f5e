"""Summaries of a conversation that say what its transactions did."""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

from langchain.agents.middleware import AgentMiddleware, SummarizationMiddleware
from langchain.agents.middleware.types import ExtendedModelResponse, ModelRequest, ModelResponse
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AnyMessage, RemoveMessage, ToolMessage
from langchain_core.runnables import ensure_config
from langgraph.types import Command
from typing_extensions import override

from countermand.agents.calls.caller import AsyncCaller, Caller, SyncCaller
from countermand.agents.calls.scope import CallScope
from countermand.agents.calls.transaction import Transaction
from countermand.agents.context.ledger_note import describe_transactions, transactions_of
from countermand.agents.context.messages import Notice, as_notice, cut_text
from countermand.agents.graphs.threads import STAMP, Stamp
from countermand.agents.models.failures import is_overflow
from countermand.saga.model.errors import CountermandError
from countermand.tools.langchain.saga_tool import current_scope

_NOTE_CHARACTERS, _RESULT_CHARACTERS = 4_000, 500
_SHORTENINGS = 3
"""How often a request that is too long is repeated after a summary of its older half, before its results are cut."""

_Request = ModelRequest[Any]
_Response = ModelResponse[Any] | ExtendedModelResponse[Any]
_Summarizer = SummarizationMiddleware[Any, Any]


class LedgerSummaryMiddleware(AgentMiddleware[Any, Any, Any]):
    """LangChain's ``SummarizationMiddleware``, with the same arguments, for a wrapped agent.

    A summary may omit or invent an effect, so each one ends with the ledger's list of the conversation's transactions.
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
        for left in reversed(range(_SHORTENINGS + 1)):
            try:
                return _keeping_summary(handler(sent), request, sent)
            except Exception as error:
                if not is_overflow(error):
                    raise
            if not (left and (shorter := _summarized(self._halving(sent), sent))):
                break
            sent = shorter
        return _keeping_summary(handler(_with_cut_results(sent)), request, sent)

    @override
    async def awrap_model_call(
        self, request: _Request, handler: Callable[[_Request], Awaitable[ModelResponse[Any]]]
    ) -> _Response:
        sent = await _asummarized(self._when_due, request) or request
        for left in reversed(range(_SHORTENINGS + 1)):
            try:
                return _keeping_summary(await handler(sent), request, sent)
            except Exception as error:
                if not is_overflow(error):
                    raise
            if not (left and (shorter := await _asummarized(self._halving(sent), sent))):
                break
            sent = shorter
        return _keeping_summary(await handler(_with_cut_results(sent)), request, sent)

    def _halving(self, request: _Request) -> _Summarizer:
        keep = ("tokens", self._when_due.token_counter(request.messages) // 2 + 1)
        options: dict[str, Any] = self._options | {"trigger": ("messages", 1), "keep": keep}
        return SummarizationMiddleware(self._when_due.model, **options)


def _summarized(summarizer: _Summarizer, request: _Request) -> _Request | None:
    if (update := summarizer.before_model({"messages": request.messages}, request.runtime)) is None:
        return None
    noting = partial(_with_note, transaction := _transaction(), _stamped(), update["messages"][1:])
    return request.override(messages=SyncCaller(transaction.engine.submit, noting).wait())


async def _asummarized(summarizer: _Summarizer, request: _Request) -> _Request | None:
    if (update := await summarizer.abefore_model({"messages": request.messages}, request.runtime)) is None:
        return None
    noting = partial(_with_note, transaction := _transaction(), _stamped(), update["messages"][1:])
    return request.override(messages=await AsyncCaller(transaction.engine.submit, noting).wait())


def _with_cut_results(request: _Request) -> _Request:
    return request.override(
        messages=[
            message.model_copy(update={"content": cut_text(message.text, _RESULT_CHARACTERS)})
            if isinstance(message, ToolMessage)
            else message
            for message in request.messages
        ]
    )


def _keeping_summary(response: ModelResponse[Any], request: _Request, sent: _Request) -> _Response:
    """Put the summary into the state, in place of the messages that it covers."""
    if sent is request:
        return response
    summary, *kept = sent.messages
    covered = {message.id for message in request.messages} - {message.id for message in kept}
    ids = [message.id for message in request.state["messages"] if message.id and message.id in covered]
    update = [*(summary.model_copy(update={"id": id_}) for id_ in ids[:1]), *map(RemoveMessage, ids[1:])]
    return ExtendedModelResponse(response, Command(update={"messages": update}))


def _transaction() -> Transaction:
    if not isinstance(scope := current_scope(), CallScope):
        raise CountermandError("LedgerSummaryMiddleware needs a wrapped graph: pass the agent to sagas.wrap()")
    return scope.transaction


def _stamped() -> Sequence[str]:
    """The earlier sagas of the run's thread whose effects may remain."""
    if (stamped := ensure_config().get("metadata", {}).get(STAMP)) is None:
        return ()
    stamp = Stamp.model_validate_json(stamped)
    return (*stamp.committed, *stamp.unsettled)


async def _with_note(
    transaction: Transaction, stamped: Sequence[str], messages: Sequence[AnyMessage], _caller: Caller
) -> list[AnyMessage]:
    client, remote, (summary, *kept) = await transaction.engine.client(), transaction.remote, messages
    sagas = [*(await transactions_of(client, remote.start.session) if remote.start.session else stamped)]
    if remote.started and remote.id not in sagas and (await remote.status()).steps:
        sagas.append(remote.id)
    summary.content = f"{summary.text}\n\n{await describe_transactions(client, sagas, characters=_NOTE_CHARACTERS)}"
    return [as_notice(summary, Notice.SUMMARY), *kept]
