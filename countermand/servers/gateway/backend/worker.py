"""The gateway's worker: holds the connections to the foreign servers, runs the steps, and undoes what clients left."""

import inspect
from collections.abc import AsyncGenerator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path

import mcp_types
import structlog
from pydantic import TypeAdapter
from temporalio import activity
from temporalio.client import Client
from temporalio.common import RawValue
from temporalio.exceptions import ApplicationError
from temporalio.worker import WorkerConfig
from typing_extensions import override

from countermand.cache.encoding import Cipher
from countermand.payloads.encryption import load_cipher
from countermand.runtime.audit_log import open_audit_log
from countermand.runtime.client import connect
from countermand.runtime.embedded import use_servers
from countermand.runtime.embedded.state_folder import lock_folder, make_folder
from countermand.runtime.plugin import CountermandPlugin
from countermand.runtime.worker import build_worker
from countermand.saga.audit.log import AuditLog
from countermand.saga.execution.activities import Activity, activities_of
from countermand.saga.execution.late_attempts import LateAttempts
from countermand.saga.model.serving import ToolsetInterceptor
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import StepContext
from countermand.servers.gateway.backend.abandoned import roll_back_abandoned
from countermand.servers.gateway.backend.foreign import connected, pass_on
from countermand.servers.gateway.catalogue import join, unprotected
from countermand.servers.gateway.config import GatewayConfig
from countermand.servers.gateway.contents import Content, join_contents
from countermand.servers.gateway.link import CallProgress, Catalogue, Hub, open_hub
from countermand.servers.gateway.recorded import CATALOGUE
from countermand.servers.gateway.steps import Servers, steps_of
from countermand.servers.gateway.transaction import GatewaySaga
from countermand.settings import Settings

LISTING = "tools.json"
"""The file with the tools of each server, from which a new worker knows those of a server that is down."""

_LISTING = TypeAdapter(dict[str, list[mcp_types.Tool]])

log = structlog.get_logger()


def folder_of(settings: Settings, config: GatewayConfig) -> Path:
    """The folder of a gateway's worker."""
    return settings.state_folder / "gateways" / config.worker_name()


def queue_of(task_queue: str, config: GatewayConfig) -> str:
    """The task queue of a gateway."""
    return f"{task_queue}/gateway/{config.worker_name()}"


class Steps:
    """Runs the steps of all served tools, which may change while the worker runs."""

    def __init__(self, hub: Hub, servers: Servers) -> None:
        self.servers = servers
        self._hub = hub
        self.serving = ToolsetInterceptor(Toolset())
        self._activities: dict[str, Activity] = {}
        self._attempts = LateAttempts()

    def serve(self, catalogue: Catalogue) -> None:
        """Serve the tools of a catalogue, and send it to the gateways. Earlier tools remain, for their undos."""
        tools = steps_of((served.rule for served in catalogue.tools), self.servers, self._report)
        self._activities.update(activities_of(tools.values(), attempts=self._attempts))
        self.serving.tools = Toolset(*{**self.serving.tools, **tools}.values())
        self._hub.publish(catalogue)

    @activity.defn(dynamic=True)
    async def run(self, args: Sequence[RawValue]) -> object:
        """Run the activity that the workflow named."""
        name = activity.info().activity_type
        served = self._activities.get(name)
        if served is None:
            raise ApplicationError(f"the gateway has no tool for {name}: is it still in gateway.yaml?")
        (model,) = [parameter.annotation for parameter in inspect.signature(served).parameters.values()]
        return await served(activity.payload_converter().from_payload(args[0].payload, model))

    async def _report(self, call: StepContext, done: float, total: float | None, message: str | None) -> None:
        if call.request is not None:
            self._hub.publish(CallProgress(request=call.request, progress=done, total=total, message=message))


class GatewayPlugin(CountermandPlugin):
    """Adds the gateway's workflow, and the steps of tools that are not known when the worker starts."""

    def __init__(self, steps: Steps, audit: AuditLog, cipher: Cipher | None, notify: Sequence[str] = ()) -> None:
        super().__init__(Toolset(), audit=audit, cipher=cipher, notify=notify)
        self._steps = steps
        steps.serving = self._serving

    @override
    def configure_worker(self, config: WorkerConfig) -> WorkerConfig:
        config["workflows"] = [*config.get("workflows", []), GatewaySaga]
        config["activities"] = [*config.get("activities", []), self._steps.run]
        return super().configure_worker(config)


async def run_worker(config: GatewayConfig, settings: Settings, *, while_used: bool) -> None:
    """Serve until cancelled, or with ``while_used`` until no client and no transaction needs it.

    Returns immediately if another worker serves this gateway.
    """
    folder = folder_of(settings, config)
    make_folder(settings.state_folder)
    make_folder(folder)
    async with AsyncExitStack() as stack:
        if stack.enter_context(lock_folder(folder)) is None:
            return
        servers: Servers = {}
        hub = await stack.enter_async_context(open_hub(folder, partial(pass_on, servers)))
        endpoints = await stack.enter_async_context(use_servers(settings))
        audit = open_audit_log(settings)
        stack.callback(audit.close)
        steps = Steps(hub, servers)
        notify = settings.notify_urls.get_secret_value().split()
        plugin = GatewayPlugin(steps, audit, load_cipher(settings.state_folder), notify)
        client = await connect(endpoints, plugin, settings=settings)
        queue = queue_of(endpoints.task_queue, config)
        async with serving(config, client, steps, folder=folder, task_queue=queue):
            log.info("serving", gateway=config.name, task_queue=queue)
            await roll_back_abandoned(client, queue, hub, while_used=while_used)


@asynccontextmanager
async def serving(
    config: GatewayConfig, client: Client, steps: Steps, *, folder: Path, task_queue: str
) -> AsyncGenerator[None]:
    """Connect to the servers of a gateway and run its steps inside the context.

    Args:
        config: The gateway's configuration.
        client: Connected with ``GatewayPlugin``.
        steps: The steps that the plugin serves.
        folder: Keeps the tools of servers that are down.
        task_queue: The gateway's queue.
    """
    served = _Served(config, folder / LISTING, steps)
    async with connected(config.servers, steps.servers, served.update):
        served.publish()
        async with build_worker(client, task_queue=task_queue):
            yield


class _Served:
    """Keeps the catalogue current: the tools of all servers, joined with the configuration."""

    def __init__(self, config: GatewayConfig, path: Path, steps: Steps) -> None:
        self._config, self._path, self._steps = config, path, steps
        self._listed = _LISTING.validate_json(path.read_bytes()) if path.exists() else {}
        self._contents: dict[str, list[Content]] = {}
        self._instructions = dict.fromkeys(config.servers, "")
        self._catalogue: Catalogue | None = None

    def update(self, server: str, tools: list[mcp_types.Tool], contents: list[Content], instructions: str) -> None:
        """A server has listed what it has."""
        self._listed[server], self._contents[server] = tools, contents
        self._instructions[server] = instructions
        self._path.write_bytes(_LISTING.dump_json(self._listed, by_alias=True, exclude_none=True))
        if self._catalogue is not None:
            self.publish()

    def publish(self) -> None:
        """Serve the tools, and send the catalogue to the gateways if it changed."""
        contents, problems = join_contents(self._config, self._contents)
        catalogue = join(self._config, self._listed)
        instructions = "".join(f"\n\n# {server}\n\n{text}" for server, text in self._instructions.items() if text)
        catalogue = catalogue.model_copy(
            update={"contents": contents, "instructions": instructions, "problems": (*catalogue.problems, *problems)}
        )
        if catalogue == self._catalogue:
            return
        self._catalogue = catalogue
        # Other processes read it at any time.
        draft = self._path.with_name(f"{CATALOGUE}.new")
        draft.write_text(catalogue.model_dump_json(), "utf-8")
        draft.replace(self._path.with_name(CATALOGUE))
        self._steps.serve(catalogue)
        for problem in catalogue.problems:
            log.error("not served", problem=problem)
        for tool in catalogue.tools:
            if unprotected(tool.rule):
                log.warning("can't be undone if its response is lost: add a probe", tool=tool.rule.name)
