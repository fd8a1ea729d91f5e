"""Runs the turns of teams on any worker with ``CountermandPlugin``. Their tools are that worker's activities."""

import asyncio
from collections.abc import Sequence
from typing import Any

from cachetools import LRUCache
from langchain_core.messages import AnyMessage
from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.errors import GraphInterrupt
from langgraph.types import Interrupt
from temporalio import activity
from temporalio.client import Client
from temporalio.exceptions import TemporalError
from typing_extensions import override

from countermand.agents.calls.engine import Engine, ToolActivities
from countermand.agents.calls.scope import CallScope
from countermand.agents.calls.transaction import Transaction, TransactionOptions
from countermand.agents.context.messages import find_instructions
from countermand.agents.graphs.model_calls import model_handlers
from countermand.agents.models.files import check_model_files, script_version
from countermand.agents.models.prices import Prices
from countermand.agents.models.requests import ModelRequests, candidates_of
from countermand.agents.models.resolve import resolve_model
from countermand.agents.serving.runner import Run, Threads
from countermand.agents.serving.state import ChatGraph
from countermand.agents.serving.team_graph import TeamContext, team_graph
from countermand.agents.team.packs import Pack
from countermand.agents.turn.team_turn import RUN_CALLS, Calls, Results
from countermand.agents.turn.workflow import RunInput, RunOutput, Waits
from countermand.cache.connection import SharedRate
from countermand.cache.context import ContextCache
from countermand.cache.feed import Feed
from countermand.saga.driven.messages import EndRequest, ModelRequest, Reply
from countermand.saga.model.errors import SagaFailed, SagaRolledBack, TemporalUnreachable, ToolMissing
from countermand.saga.model.masking import masked
from countermand.saga.model.reports import Cause, CauseKind
from countermand.saga.model.retries import HEARTBEAT_TIMEOUT
from countermand.saga.model.usage import ModelBudgets
from countermand.tools.langchain.saga_tool import SCOPE

_LONGEST_WAIT = 5.0
"""Seconds that a run waits for its saga before it stops, to free a worker slot that tool calls may need."""


class TeamRunner:
    """Runs the turns of teams in one worker, and caches their models. Takes the arguments of ``CountermandPlugin``."""

    def __init__(
        self,
        served: Pack,
        checkpointer: "BaseCheckpointSaver[Any] | None",
        cache: ContextCache | None,
        feed: Feed | None,
        *,
        prices: Prices,
        model_rate: SharedRate | None,
    ) -> None:
        self.served, self.prices, self.model_rate = served, prices, model_rate
        self.graph, self.threads = team_graph(), Threads(checkpointer or InMemorySaver(), cache, feed)
        # Providers' clients are slow to create.
        self._models = LRUCache[tuple[str, int], ModelRequests](maxsize=8)

    async def run(self, given: RunInput) -> RunOutput:
        """Run a team for a turn, until it ends or has to wait."""
        return await _TeamRun(self, given).run()

    async def model(self, name: str) -> ModelRequests:
        """The model with a name. Raises ``ModelUnavailable``."""
        check_model_files(name)
        version = name, script_version(name)
        if (model := self._models.get(version)) is None:
            # Loading a provider's client takes seconds, and heartbeats must continue meanwhile.
            chat = await asyncio.to_thread(resolve_model, name, self.served.models)
            model = self._models[version] = ModelRequests([*candidates_of(chat)])
        return model


class _ActivityEngine(Engine):
    """An engine that uses the event loop and the Temporal client of the running activity."""

    def __init__(self, runner: TeamRunner) -> None:
        tools = runner.served
        super().__init__(asyncio.get_running_loop(), tools, ToolActivities(tools), activity.info().task_queue)
        self.prices, self.model_rate, self.limits_models = runner.prices, runner.model_rate, bool(runner.model_rate)
        self._client = activity.client()

    @override
    async def client(self) -> Client:
        return self._client


class _Stopped(Exception):
    """The saga is being rolled back."""


class _TeamRun(Run):
    """A run of a team's graph. The turn's workflow ends the saga, so the run holds no slot that an undo may need."""

    rebuilds_thread = True

    def __init__(self, runner: TeamRunner, given: RunInput) -> None:
        options, unused = TransactionOptions(dry_run=given.turn.dry_run), HEARTBEAT_TIMEOUT
        transaction = Transaction(_ActivityEngine(runner), options, lease=unused, resume_within=unused)
        super().__init__(runner.graph, runner.threads, given, transaction)
        self._runner = runner

    @override
    async def _run_graph(
        self, graph: ChatGraph, first: object, config: RunnableConfig, earlier: Sequence[AnyMessage]
    ) -> RunOutput:
        turn, runner, scope = self._turn, self._runner, CallScope(self._transaction)
        instructions = {agent.name: find_instructions(agent, earlier) for agent in turn.team.agents}
        on_text = self._show if turn.session else None
        context = TeamContext(
            self._given.name, turn, runner.served, instructions, runner.model, self._admit, self._run_calls, on_text
        )
        config["callbacks"] = [*model_handlers(scope), *self._callbacks]
        config["configurable"] = config.get("configurable", {}) | {SCOPE: scope}
        end, waits = None, None
        try:
            # Only before the turn's first effect: a turn that has started continues without the tool.
            if not self._served.continues and (missing := turn.team.tools.difference(runner.served)):
                raise SagaFailed(Cause(kind=CauseKind.INVALID, message=str(ToolMissing(*missing))))  # noqa: TRY301
            # A decision is stored before its calls are sent, so that no later run has to ask the model again.
            is_interrupted = await self._stream(graph, first, config, context=context, durability="sync")
            end, waits = (None, Waits(calls=True)) if is_interrupted else (EndRequest(commit=True), None)
        except SagaFailed as error:
            end = EndRequest(commit=False, reason=masked(error.cause.message), kind=error.cause.kind)
        except (_Stopped, SagaRolledBack):
            pass
        except asyncio.CancelledError:
            if self._is_given_up():
                raise
        async with self._transaction.decisions.sending() as decisions:
            return RunOutput(is_complete=bool(end and end.commit), waits=waits, end=end, decisions=decisions)

    async def _admit(self, agent: str) -> None:
        if (budgets := self._turn.team.model_budgets) != ModelBudgets():
            reply: Reply = await self._ask("countermand.admit_model", ModelRequest(budgets=budgets, agent=agent), Reply)
            if reply.ended is not None:
                raise _Stopped

    async def _run_calls(self, calls: Calls) -> Results:
        results: Results | None = await self._ask(RUN_CALLS, calls, Results | None)
        if results is None:
            raise _Stopped
        return results

    async def _ask(self, update: str, request: Calls | ModelRequest, returned: Any) -> Any:  # noqa: ANN401 - a type
        try:
            async with self._transaction.decisions.sending() as decisions, asyncio.timeout(_LONGEST_WAIT):
                request = request.model_copy(update={"client": self._given.client, "decisions": decisions})
                # Temporal's client would turn the cancel of its own task into an error.
                sending = asyncio.ensure_future(self._saga.execute_update(update, request, result_type=returned))
                try:
                    return await asyncio.shield(sending)
                finally:
                    sending.cancel()
                    sending.add_done_callback(lambda done: done.cancelled() or done.exception())
        except TimeoutError:
            raise GraphInterrupt((Interrupt.from_ns("it waits for its saga", self._given.name),)) from None
        except TemporalError as error:
            raise TemporalUnreachable(f"saga {self._saga.id} does not answer ({error})") from error
