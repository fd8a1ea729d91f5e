"""Summaries of a conversation that say what its transactions did."""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

from langchain.agents.middleware import SummarizationMiddleware
from langchain.agents.middleware.types import ExtendedModelResponse, ModelRequest, ModelResponse
from langchain_core.messages import AnyMessage, RemoveMessage
from langchain_core.runnables import ensure_config
from langgraph.runtime import Runtime
from langgraph.types import Command
from typing_extensions import override

from countermand.agents.context.ledger_note import describe_transactions, transactions_of
from countermand.agents.models.failures import is_overflow
from countermand.application.calls.scope import CallScope
from countermand.application.calls.transaction import Transaction
from countermand.application.engine.caller import AsyncCaller, Caller, SyncCaller
from countermand.application.graphs.threads import STAMP, Stamp
from countermand.saga.model.errors import CountermandError
from countermand.tools.langchain.saga_tool import current_scope

_NOTE_CHARACTERS = 4_000
_SHORTENINGS = 3
"""How often a request that is too long is halved."""

_Update = dict[str, Any] | None
_Response = ModelResponse[Any] | ExtendedModelResponse[Any]


class LedgerSummaryMiddleware(SummarizationMiddleware[Any, Any]):
    """LangChain's ``SummarizationMiddleware``, with the same arguments, for a wrapped agent.

    A summary may omit or invent an effect, so each one ends with the ledger's list of the conversation's transactions.
    It also summarizes when the provider rejects a request as too long, and then repeats the request.

    Example::

        agent = create_agent(model, tools, middleware=[LedgerSummaryMiddleware(model, trigger=("tokens", 50_000))])
    """

    @override
    def before_model(self, state: Any, runtime: Runtime[Any]) -> _Update:
        return _noted(super().before_model(state, runtime))

    @override
    async def abefore_model(self, state: Any, runtime: Runtime[Any]) -> _Update:
        return await _anoted(await super().abefore_model(state, runtime))

    @override
    def wrap_model_call(
        self, request: ModelRequest[Any], handler: Callable[[ModelRequest[Any]], ModelResponse[Any]]
    ) -> _Response:
        sent = request
        for _ in range(_SHORTENINGS):
            try:
                return _keeping_summary(handler(sent), request, sent)
            except Exception as error:
                given: Any = {"messages": sent.messages}
                if not (
                    is_overflow(error) and (update := _noted(self._halving(sent).before_model(given, sent.runtime)))
                ):
                    raise
                sent = sent.override(messages=update["messages"][1:])
        return _keeping_summary(handler(sent), request, sent)

    @override
    async def awrap_model_call(
        self, request: ModelRequest[Any], handler: Callable[[ModelRequest[Any]], Awaitable[ModelResponse[Any]]]
    ) -> _Response:
        sent = request
        for _ in range(_SHORTENINGS):
            try:
                return _keeping_summary(await handler(sent), request, sent)
            except Exception as error:
                given: Any = {"messages": sent.messages}
                update = await self._halving(sent).abefore_model(given, sent.runtime) if is_overflow(error) else None
                if not (update := await _anoted(update)):
                    raise
                sent = sent.override(messages=update["messages"][1:])
        return _keeping_summary(await handler(sent), request, sent)

    def _halving(self, request: ModelRequest[Any]) -> SummarizationMiddleware[Any, Any]:
        return SummarizationMiddleware(
            self.model,
            trigger=("messages", 1),
            keep=("tokens", self.token_counter(request.messages) // 2 + 1),
            token_counter=self.token_counter,
            summary_prompt=self.summary_prompt,
            trim_tokens_to_summarize=self.trim_tokens_to_summarize,
        )


def _keeping_summary(response: ModelResponse[Any], request: ModelRequest[Any], sent: ModelRequest[Any]) -> _Response:
    """Put the summary into the state, in place of the messages that it covers."""
    if sent is request:
        return response
    summary, *kept = sent.messages
    covered = {message.id for message in request.messages} - {message.id for message in kept}
    ids = [message.id for message in request.state["messages"] if message.id and message.id in covered]
    update = [*(summary.model_copy(update={"id": id_}) for id_ in ids[:1]), *map(RemoveMessage, ids[1:])]
    return ExtendedModelResponse(response, Command(update={"messages": update}))


def _noted(update: _Update) -> _Update:
    if update is not None:
        transaction = _transaction()
        SyncCaller(transaction.engine.submit, partial(_add_note, transaction, _stamped(), update["messages"][1])).wait()
    return update


async def _anoted(update: _Update) -> _Update:
    if update is not None:
        transaction = _transaction()
        add_note = partial(_add_note, transaction, _stamped(), update["messages"][1])
        await AsyncCaller(transaction.engine.submit, add_note).wait()
    return update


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


async def _add_note(transaction: Transaction, stamped: Sequence[str], summary: AnyMessage, _caller: Caller) -> None:
    client, remote = await transaction.engine.client(), transaction.remote
    earlier = await transactions_of(client, remote.start.session) if remote.start.session else stamped
    sagas = (
        [*earlier, remote.id]
        if remote.started and transaction.ledger.effects() and remote.id not in earlier
        else earlier
    )
    summary.content = f"{summary.text}\n\n{await describe_transactions(client, sagas, characters=_NOTE_CHARACTERS)}"
