"""Collects the facts about an installation, which ``checks.py`` then judges.

The doctor is run when something is broken. So a server, a key or a database that can't be used does not end the
collection: the problem becomes a fact, and the facts that depend on it are left empty.
"""

import os
import shutil
import uuid
from collections.abc import Sequence
from contextlib import aclosing, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple

from pydantic import ValidationError
from redis.asyncio import RedisCluster
from redis.exceptions import NoPermissionError
from temporalio.api.common.v1 import Payload
from temporalio.api.enums.v1 import TaskQueueType
from temporalio.api.workflowservice.v1 import GetSystemInfoRequest
from temporalio.client import Client, ScheduleActionStartWorkflow
from temporalio.envconfig import ClientConfigProfile

from countermand.agents.chat.served_graph import ServedGraph, queue_of_runs
from countermand.cache.connection import REDIS_ERRORS, make_client
from countermand.payloads.encryption import KEY_FILE, EncryptionError, key_id_of, load_cipher
from countermand.runtime.client import connect, load_profile
from countermand.runtime.databases import log_location, salts_location
from countermand.runtime.embedded import ServerEndpoints
from countermand.runtime.embedded.programs import ServerBinary, last_used
from countermand.runtime.key_rotation import KeyUsage, read_key_usage
from countermand.runtime.worker_versioning import TaskQueueBuilds, read_builds
from countermand.saga.audit.database import LOG_SCHEMA, SALT_SCHEMA, read_log
from countermand.saga.audit.keys import KEY_FILE as AUDIT_KEY_FILE
from countermand.saga.audit.keys import load_signer
from countermand.saga.audit.log import HEADS_FILE, read_heads
from countermand.saga.audit.verify import unexplained_heads
from countermand.saga.audit.watermarks import WatermarkStore
from countermand.saga.history.temporal_queries import count_workers, if_found, start_marker
from countermand.saga.model.errors import (
    AuditError,
    AuditLogRewound,
    CountermandError,
    TemporalUnreachable,
    WrongDatabase,
)
from countermand.saga.model.ids import queue_of_batches
from countermand.saga.model.masking import without_password
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import FrozenModel
from countermand.saga.records.shared_database import check_for_lost_writes
from countermand.saga.recovery.backup_restore import behind_their_records
from countermand.saga.recovery.janitor import JANITOR, JanitorHealth, janitor_health
from countermand.saga.recovery.namespace import missing_search_attributes, retention
from countermand.saga.recovery.stuck import SagaBacklog, read_backlog, stranded_steps, stuck_workflows
from countermand.saga.storage.database import open_database
from countermand.settings import PREFIX, Settings
from countermand.tools.demo import load_demo

_GROUP_AND_OTHERS = 0o077
"""The permissions of the group and of all other users."""

_REDIS_TIMEOUT = 2

_CHECKED_FOR_STRANDED = 100
"""How many recent sagas are checked for steps that can't be undone. ``countermand upgrade check`` reads all."""


# The ``COUNTERMAND_*`` environment variables. docs/reference/settings.md is generated from them.


class EnvironmentVariable(FrozenModel):
    """A variable. ``default`` is the value in effect if it is not set, empty if there is none."""

    default: str
    purpose: str


NOT_SETTINGS = {
    "PAYLOAD_KEY": EnvironmentVariable(
        default="the state folder's `payload.key`",
        purpose="Keys that encrypt what Temporal and Redis store, the newest first.",
    ),
    "AUDIT_KEY": EnvironmentVariable(
        default="the state folder's `audit.key`", purpose="The key that signs the audit log, Ed25519 in PEM."
    ),
    "TOKEN": EnvironmentVariable(default="", purpose="An operator's bearer token for `cache serve` over HTTP."),
    "OIDC_CLIENT_SECRET": EnvironmentVariable(
        default="", purpose="The page's client secret at the OpenID Connect provider."
    ),
    "SESSION_KEY": EnvironmentVariable(
        default="the state folder's `access.key`", purpose="Encrypts the page's cookies; the same for all its replicas."
    ),
    "CODEC_TOKEN": EnvironmentVariable(default="", purpose="The token of the server `admin codec`."),
    "WORLD_TOKEN": EnvironmentVariable(default="", purpose="The token of the simulated providers."),
    "SECRETS_FOLDER": EnvironmentVariable(
        default="", purpose="A folder of secrets: each file is a variable, with the file's name and content."
    ),
    "SANDBOX_KERNEL": EnvironmentVariable(
        default="`/boot/vmlinuz-*-cloud-amd64`", purpose="The Linux kernel of the sandbox `vm`, readable by all users."
    ),
    "MODEL_TIMEOUT": EnvironmentVariable(
        default="`120`", purpose="Seconds until a silent model provider counts as failed."
    ),
    "MODEL_WINDOW": EnvironmentVariable(
        default="that of the server", purpose="The context window of Ollama's models, in tokens."
    ),
    "TEST_FOLDER": EnvironmentVariable(
        default="", purpose="Set by the pytest plugin: use only embedded servers in this folder, whatever else is set."
    ),
    "MODEL_FOLDER": EnvironmentVariable(default="", purpose="A folder whose scripts every workflow may use as models."),
    "ALLOW_MODEL_REQUESTS": EnvironmentVariable(default="`1`", purpose="`0` blocks requests to real models."),
    "DEBUG": EnvironmentVariable(default="", purpose="`1` shows the traceback of unexpected errors."),
}
"""The variables that are not fields of ``Settings``: secrets, and values read where no settings are available."""


VARIABLES = [PREFIX + name.upper() for name in (*Settings.model_fields, *NOT_SETTINGS)]
"""The names of all variables."""


def unknown_variables() -> tuple[str, ...]:
    """Return the names of the environment variables that have Countermand's prefix, but are unknown."""
    return tuple(sorted(name for name in os.environ if name.startswith(PREFIX) and name not in VARIABLES))


class TemporalFacts(FrozenModel):
    """A reachable Temporal server and its namespace.

    Attributes:
        host: The server's address, host:port.
        namespace: The namespace.
        task_queue: The task queue of chats.
        tls: Whether the connection is encrypted.
        version: The server's version.
        retention: How long the histories of closed workflows are kept.
        missing_attributes: The search attributes that the namespace lacks.
        janitor: The janitor's health.
        janitor_key: The id of the key that encrypted the janitor's schedule; empty if none did.
        clock_ahead: How far this machine's clock is ahead of the server's; negative if it is behind.
        unserved_queues: Task queues without a worker.
        builds: The builds of the application's workers; None if they have no build id.
        stuck: Workflows that make no progress, each with the reason and the fix.
        backlog: What sagas have left unfinished.
        behind_records: Sagas that are open, although their records are closed.
        stranded: Steps of open and recent sagas that this machine's tools could not undo; None if unknown.
        key_use: What still needs which payload key; None if the database can't be read.
    """

    host: str
    namespace: str
    task_queue: str
    tls: bool
    version: str
    retention: timedelta
    missing_attributes: tuple[str, ...]
    janitor: JanitorHealth
    janitor_key: str = ""
    clock_ahead: timedelta = timedelta()
    unserved_queues: tuple[str, ...] = ()
    builds: TaskQueueBuilds | None = None
    stuck: tuple[str, ...] = ()
    backlog: SagaBacklog = SagaBacklog()
    behind_records: tuple[str, ...] = ()
    stranded: tuple[str, ...] | None = None
    key_use: KeyUsage | None = None


class RedisFacts(FrozenModel):
    """A reachable Redis. ``memory_limit`` is in bytes, 0 for none; ``policy`` is what happens at the limit."""

    url: str
    version: str
    memory_limit: int
    policy: str


class InstallationFacts(FrozenModel):
    """An installation as seen from this machine.

    Attributes:
        embedded: Whether the embedded servers are used.
        programs: The programs that run the embedded servers.
        temporal: The server, or why it can't be used.
        redis: The server, or why it can't be used.
        state_folder: The state folder.
        free_bytes: Free space in the state folder's file system.
        readable_keys: Key files that other users of the machine can read.
        payload_keys: The ids of the keys with which Temporal and Redis store payloads; the first one encrypts.
        audit_problem: Why a worker on this machine could not write the audit log; empty if it could.
        simulator_problem: Why simulated providers do not respond; empty if they do, None if there are none.
        lost_heads: How many published heads are missing from the audit log, unless a declared restore explains them.
        unknown_variables: Variables that look like settings, but are not.
    """

    embedded: bool
    programs: tuple[ServerBinary, ...] = ()
    temporal: TemporalFacts | str
    redis: RedisFacts | str
    state_folder: str
    free_bytes: int
    readable_keys: tuple[str, ...] = ()
    payload_keys: tuple[str, ...] = ()
    audit_problem: str = ""
    simulator_problem: str | None = None
    lost_heads: int = 0
    unknown_variables: tuple[str, ...] = ()


# Collects the facts: asks the servers, and looks at this machine.


class LocalReleaseFacts(NamedTuple):
    """The user's code on this machine.

    Attributes:
        tools: Its tools.
        task_queues: The task queues of its sagas.
        graph: The graph that workers should serve, if any.
        application_queue: The task queue of that graph's application.
    """

    tools: Toolset
    task_queues: Sequence[str]
    graph: ServedGraph | None = None
    application_queue: str | None = None


async def collect(settings: Settings, endpoints: ServerEndpoints, release: LocalReleaseFacts) -> InstallationFacts:
    """Gather the facts about the servers, this machine and its code."""
    cipher = load_cipher(settings.state_folder)
    return InstallationFacts(
        embedded=endpoints.embedded,
        programs=_programs(settings) if endpoints.embedded else (),
        temporal=await _temporal(settings, endpoints, release),
        redis=await _redis(endpoints.redis_url),
        state_folder=str(settings.state_folder),
        free_bytes=shutil.disk_usage(_nearest_existing(settings.state_folder)).free,
        readable_keys=tuple(str(path) for path in _key_files(settings) if path.stat().st_mode & _GROUP_AND_OTHERS),
        payload_keys=cipher.key_ids if cipher else (),
        audit_problem=_lost_writes(settings, endpoints.namespace) or _audit_problem(settings),
        simulator_problem=await _simulator_problem(settings, endpoints),
        lost_heads=_lost_heads(settings),
        unknown_variables=unknown_variables(),
    )


def _programs(settings: Settings) -> tuple[ServerBinary, ...]:
    """Return the programs that last ran the embedded servers. Valkey is left out if the user has configured a Redis."""
    servers = ["temporal"] if "redis_url" in settings.configured_urls else ["temporal", "valkey"]
    programs = [last_used(settings.state_folder, server) for server in servers]
    return tuple(program for program in programs if program)


async def _temporal(settings: Settings, endpoints: ServerEndpoints, release: LocalReleaseFacts) -> TemporalFacts | str:
    """Return the facts about Temporal, or the reason why it can't be used."""
    try:
        client = await connect(endpoints, settings=settings, tools=release.tools)
    except (TemporalUnreachable, EncryptionError, WrongDatabase) as error:
        return str(error)

    system = await client.workflow_service.get_system_info(GetSystemInfoRequest())
    missing_attributes = await missing_search_attributes(client)
    facts = TemporalFacts(
        host=endpoints.temporal_host,
        namespace=client.namespace,
        task_queue=endpoints.task_queue,
        # A connection to an embedded server ignores the profile.
        tls=not endpoints.embedded and bool(load_profile(settings).get("tls")),
        version=system.server_version,
        retention=await retention(client),
        missing_attributes=tuple(missing_attributes),
        janitor=await janitor_health(client),
        janitor_key=await _janitor_key(client),
        clock_ahead=await clock_ahead(client),
        unserved_queues=await _unserved_queues(client, endpoints.task_queue, release),
        builds=await read_builds(client, release.application_queue or endpoints.task_queue),
        key_use=await _key_usage(client, settings),
    )
    if missing_attributes:
        # The other facts need lists of sagas by their search attributes.
        return facts
    return facts.model_copy(
        update={
            "stuck": tuple(workflow.line for workflow in await stuck_workflows(client)),
            "backlog": await read_backlog(client),
            "behind_records": await _behind_records(client),
            "stranded": await _stranded(client, release),
        }
    )


async def _stranded(client: Client, release: LocalReleaseFacts) -> tuple[str, ...] | None:
    """Describe the recorded steps that this machine's tools could not undo; None if the steps can't be read."""
    # Other checks report a database or a key that can't be used.
    with suppress(AuditError, EncryptionError):
        steps = await stranded_steps(client, release.task_queues, newest=_CHECKED_FOR_STRANDED)
        return tuple(step.line for step in steps)
    return None


async def _key_usage(client: Client, settings: Settings) -> KeyUsage | None:
    # Another check reports a database that can't be used.
    with suppress(AuditError):
        return await read_key_usage(client, settings)
    return None


async def _behind_records(client: Client) -> tuple[str, ...]:
    """Return the sagas that are open in Temporal although their records are closed, as after a restore of Temporal."""
    # Another check reports a database that can't be used.
    with suppress(AuditError):
        return tuple(await behind_their_records(client))
    return ()


def _lost_heads(settings: Settings) -> int:
    """Count the tree heads that the audit log has published but no longer has. Returns 0 if either can't be read."""
    with suppress(AuditError, ValidationError):
        # Read the heads first. A writer appends before it publishes, so a head read after the log could be missing.
        published = read_heads(settings.state_folder / HEADS_FILE)
        with read_log(log_location(settings)) as reader:
            return len(unexplained_heads(reader, published))
    return 0


async def clock_ahead(client: Client) -> timedelta:
    """How far this machine's clock is ahead of Temporal's, at least; negative if it is behind.

    Temporal has no request for its time. So this reads the start time of a workflow that no worker runs.
    """
    marker = f"countermand/clock/{uuid.uuid4().hex}"
    before = datetime.now(UTC)
    await start_marker(client, marker)
    after = datetime.now(UTC)
    started = (await client.get_workflow_handle(marker).describe()).start_time
    nearest_own_time = min(max(before, started), after)
    return nearest_own_time - started


async def _janitor_key(client: Client) -> str:
    """Return the id of the key that encrypted the argument of the janitor's schedule; empty if there is none."""
    janitor = await if_found(client.get_schedule_handle(JANITOR).describe())
    if janitor is None or not isinstance(janitor.schedule.action, ScheduleActionStartWorkflow):
        return ""
    for argument in janitor.schedule.action.args:
        if isinstance(argument, Payload):
            return key_id_of(argument)
    return ""


async def _unserved_queues(client: Client, task_queue: str, release: LocalReleaseFacts) -> tuple[str, ...]:
    """Return the task queues that should have a worker, and that no worker has polled lately."""
    own_queue = release.application_queue
    if own_queue and await count_workers(client, own_queue, TaskQueueType.TASK_QUEUE_TYPE_WORKFLOW):
        # The application's processes do the janitor's work too, so the queue of the settings needs no worker.
        task_queue = own_queue
    unserved: list[str] = []
    for name, kind in _expected_queues(task_queue, release.graph).items():
        if not await count_workers(client, name, kind):
            unserved.append(name)
    return tuple(unserved)


def _expected_queues(task_queue: str, graph: ServedGraph | None) -> dict[str, TaskQueueType.ValueType]:
    """Return the queues that workers should serve (see ``runtime/worker.py``), each with the kind of its tasks."""
    workflows = TaskQueueType.TASK_QUEUE_TYPE_WORKFLOW
    activities = TaskQueueType.TASK_QUEUE_TYPE_ACTIVITY
    batches = queue_of_batches(task_queue)

    queues = {task_queue: workflows, batches: workflows}
    if graph is not None and graph.task_queue is not None:
        # The user's own graph, whose turns run on the queue of its application.
        queues[graph.task_queue] = workflows
        queues[queue_of_runs(graph.task_queue, graph.name)] = activities
    return queues


async def _redis(url: str) -> RedisFacts | str:
    """Return the facts about Redis, or the reason why it can't be used."""
    shown = without_password(url)
    client = make_client(url, socket_timeout=_REDIS_TIMEOUT)
    try:
        info = await client.redis.info()
    except NoPermissionError:
        # Redis responds, but this user may not run INFO. The cache works without that command.
        return RedisFacts(url=shown, version="of unknown version", memory_limit=0, policy="")
    except REDIS_ERRORS as error:
        return f"{shown} can't be used ({type(error).__name__}: {error})"
    finally:
        await client.close()

    if isinstance(client.redis, RedisCluster):
        # A cluster replies for each node.
        info = next(iter(info.values()))
    return RedisFacts(
        url=shown, version=info["redis_version"], memory_limit=info["maxmemory"], policy=info["maxmemory_policy"]
    )


async def _simulator_problem(settings: Settings, endpoints: ServerEndpoints) -> str | None:
    """Return why the simulated providers do not respond; empty if they do, and None if none are in use."""
    demo = load_demo(settings.app)
    if demo is None or not endpoints.world_url:
        return None
    try:
        async with aclosing(demo.simulator(endpoints.world_url)) as simulator:
            await simulator.read()
    except CountermandError as error:
        # The message has the form "problem: fix", and the check adds its own fix.
        return str(error).partition(": ")[0]
    return ""


def _key_files(settings: Settings) -> list[Path]:
    """The existing files with private keys."""
    files = [settings.state_folder / name for name in (KEY_FILE, AUDIT_KEY_FILE, "access.key")]
    # If Temporal's standard settings are invalid, the check of the connection reports that.
    with suppress(ValueError, RuntimeError, OSError):
        tls = ClientConfigProfile.load(settings.temporal_profile or None).tls
        if tls and isinstance(tls.client_private_key, Path):
            files.append(tls.client_private_key)
    return [path for path in files if path.exists()]


def _audit_problem(settings: Settings) -> str:
    """Return why a worker on this machine could not write the audit log; empty if it could."""
    databases = ((log_location(settings), LOG_SCHEMA), (salts_location(settings), SALT_SCHEMA))
    try:
        load_signer(settings.state_folder)
        for location, schema in databases:
            # Only a database URL is tried. A path is a SQLite file, which a worker creates if it is missing.
            if isinstance(location, str):
                open_database(location, schema, create=False).dispose()
    except AuditError as error:
        return str(error)
    return ""


def _lost_writes(settings: Settings, namespace: str) -> str:
    """Return the error with which writers refuse a database that has gone back in time; empty if they don't."""
    # Other checks report a database that can't be used. Another user's watermarks may be unreadable.
    with suppress(AuditError, OSError):
        engine = open_database(log_location(settings), LOG_SCHEMA, create=False)
        try:
            check_for_lost_writes(engine, WatermarkStore(settings.state_folder), namespace)
        except AuditLogRewound as error:
            return str(error)
        finally:
            engine.dispose()
    return ""


def _nearest_existing(folder: Path) -> Path:
    """Return the folder, or its nearest existing parent if it has not been created yet."""
    return next(path for path in (folder, *folder.parents) if path.exists())
