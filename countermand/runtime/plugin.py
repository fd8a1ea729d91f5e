"""``CountermandPlugin``: adds sagas, agents and their tools to any Temporal client and worker in one line."""

import dataclasses
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import Any, override

from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.checkpoint.memory import InMemorySaver
from temporalio.client import Client
from temporalio.client import Interceptor as ClientInterceptor
from temporalio.plugin import SimplePlugin
from temporalio.worker import Interceptor as WorkerInterceptor
from temporalio.worker import ReplayerConfig, UnsandboxedWorkflowRunner, Worker, WorkerConfig, WorkflowRunner
from temporalio.worker.workflow_sandbox import SandboxedWorkflowRunner

from countermand.agents.batch import registration as batches
from countermand.agents.chat import registration as chats
from countermand.agents.chat.serving.graph_host import GraphHost
from countermand.agents.chat.serving.session_activities import SessionActivities
from countermand.agents.chat.store import ConversationStore, progress_listener
from countermand.agents.models.prices import Prices
from countermand.cache.context import ContextCache
from countermand.cache.session_feed import SessionFeed
from countermand.payloads.converter import data_converter
from countermand.runtime.interceptors import (
    BlockedLoopWatchdog,
    EmptySignalAndUpdateFilter,
    RestoreListener,
)
from countermand.runtime.safe_replays import replay_safe_runner
from countermand.runtime.temporal_internals import mark_as_shut_down, name_in_sandbox
from countermand.runtime.worker_versioning import upgrading_runner
from countermand.saga import registration as sagas
from countermand.saga.audit.log import AuditLog
from countermand.saga.model.masked_logs import ActivityErrorMasker
from countermand.saga.model.toolset import Toolset, ToolsetInterceptor
from countermand.saga.notifications import Notifier
from countermand.saga.pipeline.pipeline import AttemptPipeline
from countermand.saga.records.sealing import AuditWriter
from countermand.saga.records.shared_database import SharedDatabase
from countermand.saga.records.store import SagaRecordStore
from countermand.saga.recovery.janitor import sweeping
from countermand.saga.recovery.namespace_database import register_database
from countermand.saga.storage.envelope import Cipher
from countermand.tools.builtin.toolset import BUILTIN
from countermand.tools.registry import module_of

_PASSED_THROUGH = (
    "countermand",
    "email_validator",
    "pydantic",
    "pydantic_core",
    "langchain_core",
    "langgraph",
    "langsmith",
    "opentelemetry",
    "rfc8785",
    "sqlalchemy",
    "cryptography",
    # Import hooks, which the sandbox would otherwise reload with their dependencies for each workflow.
    "beartype",
    "_pytest",
    # The log formatter of LangGraph's server imports it when a workflow logs.
    "langgraph_api",
)
"""The modules that sandboxed workflows share with their worker. See ``_share_modules``."""


class CountermandPlugin(SimplePlugin):
    """Adds the workflows and activities of sagas and agents, and the settings that they need.

    Pass it to ``Client.connect``; a worker takes over the plugins of its client.

    Args:
        tools: The tools to serve, in addition to the built-in ones. Operations such as ``revoke`` need them too.
        cache: Shares conversations between workers; without it, each turn reads the checkpointer.
        audit: Records every saga that this worker closes. Its database also keeps locks, daily limits and the claims of
            ``once_per``, so calls that need those are refused without it. Give all workers of a namespace the same log.
        feed: Publishes a session's steps and text while they are produced.
        notify: Apprise URLs to notify when a person must act. Give all workers of a task queue the same ones.
        site: The address of the web page, to which those notifications link.
        prices: Prices of models that replace the list prices.
        cipher: Encrypts the payloads and failures that Temporal stores; see ``Cipher``.
        checkpointer: Keeps the conversations; give all workers and chat clients the same one. By default they are in
            memory, so that only this process can hold them.

    Attributes:
        conversations: The checkpointer with its cache.
        graphs: Runs the graphs that ``Countermand.serve`` adds.
        sessions: The activities of conversations.
        pipeline: Surrounds every attempt of its tools.

    Example::

        client = await Client.connect(address, plugins=[CountermandPlugin(Toolset(book_flight))])
        async with Worker(client, task_queue="orders"):
            ...  # Add your own workflows to the worker: see workflow_saga.
    """

    def __init__(
        self,
        tools: Toolset,
        *,
        cache: ContextCache | None = None,
        feed: SessionFeed | None = None,
        audit: AuditLog | None = None,
        notify: Sequence[str] = (),
        site: str = "",
        prices: Prices | None = None,
        cipher: Cipher | None = None,
        checkpointer: BaseCheckpointSaver[Any] | None = None,
    ) -> None:
        self.pipeline = AttemptPipeline(listener=progress_listener(feed) if feed else None)
        served = Toolset(BUILTIN, tools)
        self._tools = served
        self._checked_namespaces: set[str] = set()
        self.conversations = ConversationStore(checkpointer or InMemorySaver(), cache)
        self.graphs = GraphHost(served, self.conversations, feed, prices or {}, self.pipeline)
        self.sessions = SessionActivities(self.conversations, self.graphs, audit)
        self._watchdog = BlockedLoopWatchdog()

        # The services are interceptors so that code which has only a client or a workflow can find them.
        services: list[ClientInterceptor | WorkerInterceptor] = [self.conversations]
        self._audit_writer: AuditWriter | None = None
        if audit:
            self._audit_writer = AuditWriter(audit)
            services += [
                SagaRecordStore(lambda: audit.engine, audit.trusted_keys, audit.record_retention, audit.watermarks),
                SharedDatabase(lambda: audit.engine, audit.watermarks),
                self._audit_writer,
            ]
        notifier = Notifier(notify, site) if notify else None
        if notifier:
            services.append(notifier)

        super().__init__(
            "countermand.CountermandPlugin",
            data_converter=partial(data_converter, cipher),
            workflows=[*sagas.WORKFLOWS, *chats.WORKFLOWS, *batches.WORKFLOWS],
            activities=[
                *sagas.activities(served, self.pipeline, self._audit_writer, notifier),
                *chats.activities(self.graphs, self.sessions),
                *batches.ACTIVITIES,
            ],
            interceptors=[
                ToolsetInterceptor(served),
                EmptySignalAndUpdateFilter(),
                RestoreListener(),
                self._watchdog,
                *services,
                ActivityErrorMasker(),
            ],
        )

    @override
    def configure_worker(self, config: WorkerConfig) -> WorkerConfig:
        client = config.get("client")
        on_client = client.config()["plugins"] if client else ()
        on_worker = config.get("plugins", ())
        ours_on_client = [plugin for plugin in on_client if isinstance(plugin, CountermandPlugin)]
        # A plugin that only the worker has would not set the data converter, and one that both have would apply twice.
        if ours_on_client != [self] or self in on_worker:
            raise ValueError(
                "pass one CountermandPlugin to Client.connect(plugins=[...]), and none to Worker(...): "
                "a worker takes the plugin from its client"
            )

        config = super().configure_worker(config)
        self._set_runners(config)

        deployment = config.get("deployment_config")
        if deployment and deployment.use_worker_versioning:
            config["workflow_runner"] = upgrading_runner(config.get("workflow_runner"))
            config["unsandboxed_workflow_runner"] = upgrading_runner(config.get("unsandboxed_workflow_runner"))
            # A saga's record names its build, so that an operator can revoke the sagas of a faulty release.
            if self._audit_writer:
                self._audit_writer.build = deployment.version.build_id
        return config

    @override
    def configure_replayer(self, config: ReplayerConfig) -> ReplayerConfig:
        config = super().configure_replayer(config)
        self._set_runners(config)
        return config

    def _set_runners(self, config: WorkerConfig | ReplayerConfig) -> None:
        """Give a worker or a replayer the same workflow runners."""
        runner = config.get("workflow_runner", SandboxedWorkflowRunner())
        config["workflow_runner"] = replay_safe_runner(self._share_modules(runner))
        unsandboxed = config.get("unsandboxed_workflow_runner", UnsandboxedWorkflowRunner())
        config["unsandboxed_workflow_runner"] = replay_safe_runner(unsandboxed)

    def _share_modules(self, runner: WorkflowRunner) -> WorkflowRunner:
        """Let sandboxed workflows share our modules with their worker, and those of the tools and their models.

        A second copy of a module breaks ``except``, context variables and counters, and has other tools.
        """
        if not isinstance(runner, SandboxedWorkflowRunner):
            return runner
        modules = set[str](_PASSED_THROUGH)
        for tool in self._tools.values():
            modules.update((tool.args.__module__, tool.result.__module__))
            if variables := module_of(tool):
                modules.add(str(variables.get("__name__")))
        restrictions = runner.restrictions.with_passthrough_modules(*map(name_in_sandbox, modules))
        return dataclasses.replace(runner, restrictions=restrictions)

    async def check_database(self, client: Client) -> None:
        """Raise ``WrongDatabase`` if the namespace uses another database. Each worker does this before it polls."""
        if client.namespace not in self._checked_namespaces:
            await register_database(client)
            self._checked_namespaces.add(client.namespace)

    @override
    async def run_worker(self, worker: Worker, next: Callable[[Worker], Awaitable[None]]) -> None:
        """Keep the tools' connections, the graphs and the janitor going while the worker runs."""
        # ``SimplePlugin`` has ``run_context`` for this, but a replayer enters that too, and must not connect the tools.
        async with AsyncExitStack() as stack:
            try:
                await self.check_database(worker.client)
                await stack.enter_async_context(self._tools.connected())
            except BaseException:
                # Otherwise ``async with worker`` waits forever for the shutdown of a worker that never started.
                mark_as_shut_down(worker)
                raise
            stack.enter_context(self._watchdog.watching())
            await stack.enter_async_context(self.graphs.hosting(worker.client))
            await stack.enter_async_context(sweeping(worker.client, worker.task_queue))
            await super().run_worker(worker, next)
