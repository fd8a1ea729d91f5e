"""The callbacks by which a run sees each call of a chat model: for the audit log, budgets, the rate and cut answers."""

import asyncio
import hashlib
import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, cast
from uuid import UUID

from langchain_core.callbacks import AsyncCallbackHandler, BaseCallbackHandler
from langchain_core.messages import AIMessage, BaseMessage, ToolCall
from langchain_core.outputs import LLMResult
from pydantic_core import PydanticCustomError, ValidationError
from typing_extensions import override

from countermand.agents.calls.caller import AsyncCaller, SyncCaller
from countermand.agents.calls.scope import CallScope
from countermand.agents.calls.step import agent_in
from countermand.agents.calls.transaction import Transaction
from countermand.agents.models.answers import FINISH_DESCRIPTIONS, FINISH_REASONS, Finish, finish_of
from countermand.agents.models.names import reports_finish_reason
from countermand.saga.driven.messages import ModelDecision, ModelRequest
from countermand.saga.model.activity_inputs import RUN_PLAN_SCRIPT
from countermand.saga.model.types import Effect, JsonObject
from countermand.saga.model.values import well_formed
from countermand.tools.langchain import catalog
from countermand.tools.langchain.saga_tool import current_scope

_CUT_OFF = "countermand_cut_off"
"""The only argument that is left to a call of an incomplete answer. A checkpoint keeps it, for any later process."""

MODEL_NAME = "countermand_model"
"""The entry of a call's metadata with the name by which a team knows the model."""

_AGAIN = "this call may be incomplete, and was not run: make it again"
_PARTS = ("tool_calls", "invalid_tool_calls", "tool_call_id")


@dataclass
class _Call:
    agent: str | None
    model: str
    name: str
    prompt: str
    streamed: bool = False


def model_handlers(scope: CallScope, *, refuses_cut_off: bool = True) -> list[BaseCallbackHandler]:
    """The handlers for a run. They precede any that reads an answer's calls. A team refuses cut-off calls itself."""
    return [_ModelWatcher(scope, refuses_cut_off=refuses_cut_off), _AsyncGate(scope.transaction)]


class _ModelWatcher(BaseCallbackHandler):
    run_inline = raise_error = True
    ignore_chain = True  # pyright: ignore[reportAssignmentType, reportIncompatibleMethodOverride]

    def __init__(self, scope: CallScope, *, refuses_cut_off: bool) -> None:
        self._scope, self._transaction, self._refuses_cut_off = scope, scope.transaction, refuses_cut_off
        self._calls: dict[UUID, _Call] = {}
        # Code that reads a stream itself has its own copy of the answer, with the truncated arguments.
        self._cut_off: set[str | None] = set()

    @override
    def on_chat_model_start(
        self,
        serialized: dict[str, Any],
        messages: list[list[BaseMessage]],
        *,
        run_id: UUID,
        metadata: dict[str, Any] | None = None,
        **kwargs: Any,
    ) -> None:
        transaction, metadata = self._transaction, metadata or {}
        if transaction.options.budgets:
            transaction.check_open()
            transaction.apply_options()
        model, name = model_in(metadata)
        call = self._calls[run_id] = _Call(agent_in(metadata), model, name, _digest_of(messages[0]))
        if _is_gated(transaction) and not _is_on_loop():
            SyncCaller(transaction.engine.submit, lambda _: _admit(transaction, call.agent)).wait()

    @override
    def on_llm_new_token(self, token: object, *, run_id: UUID, **kwargs: Any) -> None:
        if call := self._calls.get(run_id):
            call.streamed = True

    @override
    def on_llm_end(self, response: LLMResult, *, run_id: UUID, **kwargs: Any) -> None:
        call, answer = self._calls.pop(run_id, None), answer_in(response)
        if call is None or answer is None:
            return
        reply, decisions = _digest_of([answer]), self._transaction.decisions
        finish = finish_of(answer, reason_expected=reports_finish_reason(call.model, streamed=call.streamed))
        self._cut_off -= {made["id"] for made in answer.tool_calls}
        cut_off = self._disarm(answer, finish) if finish.is_partial and self._refuses_cut_off else ()
        decision = ModelDecision(
            id=run_id.hex, agent=call.agent, model=call.name, prompt=call.prompt, reply=reply, cut_off=cut_off
        )
        decisions.add(decision, cast("JsonObject | None", answer.usage_metadata), call.model)
        if not self._transaction.remote.started and any(has_effect(made["name"]) for made in answer.tool_calls):
            # An interrupt before the call would start the saga. Only within a task can its principal be read.
            with suppress(Exception):  # The call itself reports it.
                self._transaction.apply_options()
                decisions.announce_step = True

    @override
    def on_tool_start(
        self, serialized: dict[str, Any], input_str: str, *, inputs: dict[str, Any] | None = None, **kwargs: Any
    ) -> None:
        name, call_id = serialized["name"], kwargs.get("tool_call_id")
        if _CUT_OFF in (inputs or {}) or (call_id and call_id in self._cut_off):
            if has_effect(name):
                (current_scope() or self._scope).note_invalid(name, call_id)
            # A ``ToolNode`` gives an error of this type to the model.
            problem = PydanticCustomError("cut_off", _AGAIN)
            raise ValidationError.from_exception_data(name, [{"type": problem, "loc": (_CUT_OFF,), "input": None}])

    def _disarm(self, answer: AIMessage, finish: Finish) -> tuple[tuple[str, str], ...]:
        """Remove the arguments of an answer's calls. Returns the calls' tools, and digests of those arguments."""
        if not finish_of(answer, reason_expected=False).is_partial:
            answer.response_metadata["finish_reason"] = FINISH_REASONS[finish]
        calls = [*answer.tool_calls, *(call for call in answer.invalid_tool_calls if call["id"] and call["name"])]
        self._cut_off |= {call["id"] for call in calls}
        answer.invalid_tool_calls = []
        answer.tool_calls = [
            ToolCall(
                name=str(call["name"]), args={_CUT_OFF: FINISH_DESCRIPTIONS[finish]}, id=call["id"], type="tool_call"
            )
            for call in calls
        ]
        # A name that a model made up may contain personal data.
        return tuple((str(c["name"]) if c["name"] in catalog.names() else "", _digest(c["args"])) for c in calls)


class _AsyncGate(AsyncCallbackHandler):
    """Waits before a model call on an event loop, where that must hold neither the loop nor one of its threads."""

    run_inline = raise_error = True
    ignore_chain = ignore_llm = ignore_agent = ignore_retriever = ignore_retry = ignore_custom_event = True  # pyright: ignore[reportAssignmentType, reportIncompatibleMethodOverride]

    def __init__(self, transaction: Transaction) -> None:
        self._transaction = transaction

    @property
    @override
    def ignore_chat_model(self) -> bool:
        return not (_is_gated(self._transaction) and _is_on_loop())

    @override
    async def on_chat_model_start(self, *args: Any, metadata: dict[str, Any] | None = None, **kwargs: Any) -> None:
        transaction = self._transaction
        await AsyncCaller(transaction.engine.submit, lambda _: _admit(transaction, agent_in(metadata or {}))).wait()


def model_in(metadata: dict[str, Any]) -> tuple[str, str]:
    """A call's ``provider:model``, and the name to show for it."""
    model = ":".join(str(metadata[part]) for part in ("ls_provider", "ls_model_name") if metadata.get(part))
    return model, well_formed(metadata.get(MODEL_NAME) or model) or "model"


def answer_in(response: LLMResult) -> AIMessage | None:
    """The message that a chat model has returned."""
    answer = next((getattr(choice, "message", None) for choices in response.generations for choice in choices), None)
    return answer if isinstance(answer, AIMessage) else None


def has_effect(name: str) -> bool:
    """Whether a name is that of declared tools, none of which only reads."""
    effects = (tool.effect is not Effect.READ or name == RUN_PLAN_SCRIPT for tool in catalog.namesakes(name))
    return name in catalog.names() and all(effects)


def _is_gated(transaction: Transaction) -> bool:
    return bool(transaction.options.budgets or transaction.engine.limits_models)


def _is_on_loop() -> bool:
    with suppress(RuntimeError):
        return asyncio.get_running_loop().is_running()
    return False


async def _admit(transaction: Transaction, agent: str | None) -> None:
    """Wait until the budgets and then the rate limit allow a model call. Runs on the engine's loop."""
    budgets, remote, engine = transaction.options.budgets, transaction.remote, transaction.engine
    # A repeated request has no saga of its own, and a run that is past its pivot is completed.
    if budgets and not (transaction.first or transaction.is_finished or transaction.memo.finishes):
        try:
            request = ModelRequest(budgets=budgets, agent=agent)
            await remote.ask("countermand.admit_model", request, transaction.decisions)
        except Exception as error:
            # A graph may handle the error, and call another model.
            transaction.fail(error)
            raise
        transaction.check_open()
    await engine.client()
    if engine.model_rate is not None:
        await engine.model_rate.wait("swarms" if remote.start.agent and not remote.start.session else "chats")


def _digest_of(messages: Sequence[BaseMessage]) -> str:
    return _digest(
        [
            [message.type, message.content, *(getattr(message, part, None) for part in _PARTS)]  # pyright: ignore[reportUnknownMemberType]
            for message in messages
        ]
    )


def _digest(value: object) -> str:
    """Hash whatever a model returns. For ordinary data this equals the audit log's ``digest``, but is much faster."""
    try:
        text = json.dumps(value, ensure_ascii=False, separators=(",", ":"), sort_keys=True, default=str)
    except (TypeError, ValueError, RecursionError) as error:
        text = type(error).__name__
    return "sha256:" + hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()
