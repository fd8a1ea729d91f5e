"""``Countermand``, an application's entry point. It adds chats, batches and the servers to ``CoreApplication``."""

# ruff: noqa: PLC0415 - chats and batches are imported on first use: an application that only guards its own
# graph would otherwise take twice as long to start.

import uuid
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, cast

from countermand.agents.chat.served_graph import ServedGraph
from countermand.agents.chat.serving.event_loop import GraphEventLoop
from countermand.agents.langgraph.graph_tools import tools_in
from countermand.agents.langgraph.internals import AnyGraph
from countermand.application.core import CoreApplication
from countermand.application.names import checked_id
from countermand.application.serving_engine import ServingEngine
from countermand.saga.client.loop_bridge import blocking
from countermand.saga.model.policy import Policy
from countermand.saga.model.types import ANONYMOUS, JsonObject, Principal

if TYPE_CHECKING:
    from countermand.agents.batch.plans import BatchPlan
    from countermand.agents.batch.report import BatchLineResult
    from countermand.application.conversation import Conversation


class Countermand(CoreApplication[ServingEngine]):
    """Runs the calls of declared tools as sagas, on embedded servers or on the cluster in the settings.

    It connects, and starts a worker in a background thread, when a run first needs a saga. The worker stops when the
    process exits. ``with sagas:`` or ``async with sagas:`` does both explicitly, as in a server's lifespan; in an
    outage of Temporal, it connects later. Objects with the same name, settings and tools share that worker.
    Reports, batches and revocations have async variants, as in LangChain: ``revoke`` and ``arevoke``.

    Args:
        tools: The tools and toolsets to register, so that any process can undo their calls.
            A tool that is declared when its module is imported needs no registration. See also ``add``.
            ``wrap`` puts each in the place of its undeclared original.
        name: Processes with the same name share a task queue, and undo the calls of those that have died. Required,
            except on embedded servers. There the default is like ``travel.app``, and an undo needs the same folder.
        lease: How long after its process has died a saga's rollback begins, unless its run is resumed. A call that
            was under way may delay it by another 45 seconds.
        resume_within: How long an interrupted run keeps its saga open.
        undo_context: The context variables, and the names in a run's ``configurable``, that undos read. Their values,
            which must be text or numbers, are recorded with each step, so that any process can restore them.
        not_secret: Regular expressions for values that only look like a card number or a key, such as your serial
            numbers. A value that matches one as a whole is neither refused nor masked, anywhere in this process.
        metrics: The ``host:port`` at which this process serves its metrics for Prometheus, such as ``127.0.0.1:9464``.
        settings: The ``Settings``; by default those of the ``COUNTERMAND_*`` variables and of ``.env``.

    Raises:
        ValueError: The name, a duration or a regular expression is invalid.

    Example::

        sagas = Countermand()
        agent = sagas.wrap(create_agent(model, [book_flight]))
    """

    _engine_type = ServingEngine

    # ``loading.py`` sets this for a graph that a factory has built on that loop. An annotation would make it public.
    graph_loop = cast("GraphEventLoop | None", None)

    def serve(
        self, graph: AnyGraph, *, name: str, policy: Policy | None = None, configurable: Mapping[str, str] | None = None
    ) -> ServedGraph:
        """Let this process answer conversations and batches with a graph until it closes, as ``--graph`` does.

        Args:
            graph: A compiled graph with ``messages``, or an ``@entrypoint`` that takes a text or messages. It runs on
                an event loop of its own, and is wrapped if it is not yet. Each conversation is a thread in its
                checkpointer; in Countermand's database if it has none, or one in memory.
            name: The same in all processes that serve this graph.
            policy: By default the one that it was wrapped with.
            configurable: Values for each run's ``config["configurable"]``, as in ``{"passenger_id": "{user}"}``.
                ``{user}`` and ``{tenant}`` stand for those of the principal. ``user_id`` is the user by default.

        Returns:
            What to pass to ``chat`` or ``run_batch``.

        Raises:
            CountermandError: The graph can't hold a conversation, or has ``approvals``, ``progress`` or ``on_fork``.

        Example::

            turn = sagas.chat(sagas.serve(agent, name="travel")).say("A flight to Oslo")
            assert turn.ending == "committed"
        """
        from countermand.agents.chat.serving.graph_host import HostedGraph
        from countermand.agents.chat.serving.graph_state import servable

        chat_graph = servable(graph, self._begin)
        self.activities.registry.discover(tools_in(graph).values())
        served = self.describe(graph, name=name, policy=policy, configurable=configurable)
        engine = self._running_engine()
        hosted = HostedGraph(chat_graph, self._begin, self.graph_loop)
        engine.submit(engine.serve_graph(name, hosted, self.settings.drain_seconds)).result()
        return served

    def describe(
        self, graph: AnyGraph, *, name: str, policy: Policy | None = None, configurable: Mapping[str, str] | None = None
    ) -> ServedGraph:
        """Return what ``serve`` would return, without serving the graph in this process.

        Args:
            graph: As in ``serve``.
            name: As in ``serve``.
            policy: As in ``serve``.
            configurable: As in ``serve``.
        """
        from countermand.agents.chat.serving.graph_state import describe_graph
        from countermand.tools.builtin.toolset import BUILTIN

        served = describe_graph(
            graph, checked_id("name", name), self._lease, {*BUILTIN, *self.activities.registry.given}
        )
        if policy is not None:
            served = served.model_copy(update={"policy": policy, "replaces_policy": True})
        return served.with_configurable(configurable or {}).model_copy(update={"task_queue": self.task_queue})

    def chat(
        self,
        graph: ServedGraph,
        *,
        model: str | None = None,
        session: str | None = None,
        principal: Principal = ANONYMOUS,
    ) -> "Conversation":
        """Begin or continue a conversation, in which each message is a saga.

        Args:
            graph: What ``serve`` has returned.
            model: As in ``--model``, for a graph with a ``TurnContext``.
            session: The conversation's id; by default a new one. Another user, graph or model can't continue it.
            principal: Who is speaking.

        Returns:
            The conversation; its ``say`` sends a message.

        Example::

            turn = await sagas.chat(sagas.serve(agent, name="travel")).asay("A flight to Oslo")
            print(turn.ending, turn.text)
        """
        from countermand.agents.chat.client import ChatClient
        from countermand.application.conversation import Conversation
        from countermand.application.model_choice import checked_model
        from countermand.runtime.client import options_of

        chosen_model = checked_model(graph, model, self.settings)
        name = checked_id("session", session or f"chat-{uuid.uuid4().hex}")

        async def connect() -> ChatClient:
            return ChatClient(
                client=await self.client(),
                task_queue=self.task_queue,
                session=name,
                graph=graph,
                model=chosen_model,
                options=options_of(self.settings),
                tenant=principal.tenant,
            )

        return Conversation(
            connect, lambda: self._running_engine().admitted(), name, principal.user, is_named=bool(session)
        )

    async def arun_batch(
        self,
        lines: Iterable[str | JsonObject] | Path,
        *,
        idempotency_key: str | None = None,
        graph: ServedGraph,
        model: str | None = None,
        concurrency: int = 32,
        stop_after_failures: int | None = None,
        retry_failed: bool = False,
        retry_cancelled: bool = False,
        retry_revoked: bool = False,
        again: bool = False,
        batch: str | None = None,
        remove_missing: bool = False,
        new_lines: bool = False,
        confirm: "Callable[[BatchPlan], bool] | None" = None,
        principal: Principal = ANONYMOUS,
        prompt: str | None = None,
        id: str | None = None,  # noqa: A002 - as the command's option
        user: str | None = None,
        configurable: Mapping[str, str] | None = None,
        context: Mapping[str, str] | None = None,
        locale: str | None = None,
    ) -> "list[BatchLineResult]":
        """Run one saga for each line, as ``batch run`` does, and return the batch's results in the order of its lines.

        Args:
            lines: Requests in plain words, the objects of a JSONL file, or a file.
            idempotency_key: Repeating the call resumes the batch: no line takes effect twice.
            graph: As in ``chat``.
            model: As in ``chat``.
            concurrency: How many sagas run at once.
            stop_after_failures: Pause after this many failed lines. By default the batch pauses when as many lines in
                a row as run at once, and at least five, have failed for one reason.
            retry_failed: In a repeated call, run the lines again that have failed or had no effect.
            retry_cancelled: In a repeated call, run the lines again that were cancelled.
            retry_revoked: In a repeated call, run the lines again that were revoked.
            again: Also run the lines that another batch of the tenant has run.
            batch: Names the batch, in place of ``idempotency_key``, so that a later call can correct its lines. A
                batch's result names its own. Templates that are not given are those of its latest file.
            remove_missing: Remove the batch's lines that are not among ``lines``, unless they have effects.
            new_lines: Confirm that the added lines are new, although others of the batch are not among ``lines``.
            confirm: Gets the plan before any line starts, and returns whether to carry it out.
            principal: Who starts the batch. Its lines act for that user too, unless ``user`` is given.
            prompt: Makes each request. This is a template that names fields, as in ``"Refund order {Order No}"``.
            id: Such a template for each line's id.
            user: Such a template for a user of each line's own, as in ``"{customer}"``.
            configurable: Such templates for the values of each line's ``config["configurable"]``.
            context: Such templates for the fields of each line's runtime context.
            locale: The one that the lines' dates and amounts are written in, such as ``"de_DE"``.

        Raises:
            CountermandError: A line is invalid or has run in another batch, so that none was run; or the batch was
                cancelled, or has paused.
            IdempotencyError: The principal has used the key for other lines.

        Example::

            served = sagas.serve(agent, name="batches")
            for line in sagas.run_batch(["A flight to Oslo"], graph=served, idempotency_key="monday"):
                print(line.number, line.ending, line.text)
        """
        from countermand.agents.batch.plans import Choices
        from countermand.agents.batch.state import BatchSettings, FailureThreshold, endings_to_retry
        from countermand.agents.batch.templates import LineTemplates, Wording
        from countermand.application.batches import run_lines
        from countermand.application.model_choice import checked_model
        from countermand.runtime.client import options_of

        chosen_model = checked_model(graph, model, self.settings)
        templates = LineTemplates(id=id, user=user, configurable=configurable or {}, context=context or {})
        settings = BatchSettings(
            graph=graph,
            model=chosen_model,
            principal=principal,
            options=options_of(self.settings),
            concurrency=concurrency,
            stop_after=None if stop_after_failures is None else FailureThreshold(lines=stop_after_failures),
        )
        retry = endings_to_retry(failed=retry_failed, cancelled=retry_cancelled, revoked=retry_revoked)
        return await run_lines(
            await self.client(),
            lines,
            Wording(prompt=prompt, templates=templates, locale=locale),
            settings,
            batch=batch,
            key=idempotency_key,
            application=self.task_queue,
            choices=Choices(retry=retry, remove_missing=remove_missing, new_lines=new_lines, again=again),
            confirm=confirm,
        )

    run_batch = blocking(arun_batch)
