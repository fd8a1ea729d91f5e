"""Collects the facts: asks the servers, and looks at this machine."""

import shutil
from contextlib import aclosing, suppress
from pathlib import Path

from pydantic import ValidationError
from redis.asyncio import RedisCluster
from redis.exceptions import NoPermissionError, RedisError
from temporalio.api.common.v1 import Payload
from temporalio.api.enums.v1 import TaskQueueType
from temporalio.api.operatorservice.v1 import ListSearchAttributesRequest
from temporalio.api.taskqueue.v1 import TaskQueue
from temporalio.api.workflowservice.v1 import DescribeTaskQueueRequest, GetSystemInfoRequest
from temporalio.client import Client, ScheduleActionStartWorkflow
from temporalio.envconfig import ClientConfigProfile

from countermand.agents.swarm.client import queue_of_swarms
from countermand.agents.team.definition import ServedGraph
from countermand.agents.team.loading import load_tools
from countermand.cache.redis_urls import make_client
from countermand.payloads.encryption import KEY_FILE, key_id_of, load_cipher
from countermand.runtime.audit_log import log_location, salts_location
from countermand.runtime.client import connect, load_profile
from countermand.runtime.doctor.facts import Facts, RedisFacts, TemporalFacts
from countermand.runtime.doctor.variables import unknown_variables
from countermand.runtime.embedded import Endpoints
from countermand.runtime.embedded.programs import Program, last_used
from countermand.runtime.provider_queues import providers_of, queue_of_provider
from countermand.saga.audit.database import LogTables, SaltTables, open_database
from countermand.saga.audit.errors import AuditError
from countermand.saga.audit.heads import read_heads
from countermand.saga.audit.keys import KEY_FILE as AUDIT_KEY_FILE
from countermand.saga.audit.keys import load_signer
from countermand.saga.audit.log import HEADS_FILE
from countermand.saga.audit.reader import read_log
from countermand.saga.audit.restores import unexplained_heads
from countermand.saga.history.requests import if_found
from countermand.saga.history.search_attributes import SEARCH_ATTRIBUTES
from countermand.saga.model.errors import CountermandError, TemporalUnreachable
from countermand.saga.model.serving import tools_of
from countermand.saga.recovery.backlog import Backlog, read_backlog
from countermand.saga.recovery.janitor_schedule import JANITOR, clock_ahead, janitor_health
from countermand.saga.recovery.namespace import retention
from countermand.saga.recovery.restore import behind_their_records
from countermand.saga.recovery.stuck import stuck_workflows
from countermand.settings import Settings, without_password

_OTHERS = 0o077
"""The permissions of the group and of all other users."""

_REDIS_TIMEOUT = 2


async def collect(settings: Settings, endpoints: Endpoints, graph: ServedGraph | None = None) -> Facts:
    """The facts of the configured or embedded servers, of this machine, and of a graph that workers should serve."""
    cipher = load_cipher(settings.state_folder)
    return Facts(
        embedded=endpoints.embedded,
        programs=_programs(settings) if endpoints.embedded else (),
        temporal=await _temporal(settings, endpoints, graph),
        redis=await _redis(endpoints.redis_url),
        state_folder=str(settings.state_folder),
        free_bytes=shutil.disk_usage(_existing(settings.state_folder)).free,
        readable_keys=tuple(str(path) for path in _key_files(settings) if path.stat().st_mode & _OTHERS),
        payload_keys=cipher.key_ids if cipher else (),
        audit_problem=_audit_problem(settings),
        simulator_problem=await _simulator_problem(settings, endpoints),
        lost_heads=_lost_heads(settings),
        unknown_variables=unknown_variables(),
    )


def _programs(settings: Settings) -> tuple[Program, ...]:
    servers = ["temporal"] if "redis_url" in settings.configured_urls else ["temporal", "valkey"]
    return tuple(program for server in servers if (program := last_used(settings.state_folder, server)))


async def _temporal(settings: Settings, endpoints: Endpoints, graph: ServedGraph | None) -> TemporalFacts | str:
    try:
        client = await connect(endpoints, settings=settings, tools=load_tools(settings.tools))
    except TemporalUnreachable as error:
        return str(error)
    system = await client.workflow_service.get_system_info(GetSystemInfoRequest())
    attributes = await client.operator_service.list_search_attributes(
        ListSearchAttributesRequest(namespace=client.namespace)
    )
    registered = all(key.name in attributes.custom_attributes for key in SEARCH_ATTRIBUTES)
    return TemporalFacts(
        host=endpoints.temporal_host,
        namespace=client.namespace,
        task_queue=endpoints.task_queue,
        tls=not endpoints.embedded and bool(load_profile(settings).get("tls")),
        version=system.server_version,
        retention=await retention(client),
        saga_state=registered,
        janitor=await janitor_health(client),
        janitor_key=await _janitor_key(client),
        clock_ahead=await clock_ahead(client),
        unserved_queues=await _unserved_queues(client, endpoints.task_queue, graph),
        # The search for stuck workflows needs the search attribute.
        stuck=tuple(workflow.line for workflow in await stuck_workflows(client)) if registered else (),
        backlog=await read_backlog(client) if registered else Backlog(),
        behind_records=await _behind_records(client) if registered else (),
    )


async def _behind_records(client: Client) -> tuple[str, ...]:
    # Another check reports a database that can't be used.
    with suppress(AuditError):
        return tuple(await behind_their_records(client))
    return ()


def _lost_heads(settings: Settings) -> int:
    with suppress(AuditError, ValidationError):
        # Before the log, which a writer appends to before it publishes.
        published = read_heads(settings.state_folder / HEADS_FILE)
        with read_log(log_location(settings)) as reader:
            return len(unexplained_heads(reader, published))
    return 0


async def _janitor_key(client: Client) -> str:
    janitor = await if_found(client.get_schedule_handle(JANITOR).describe())
    action = janitor.schedule.action if janitor else None
    arguments = action.args if isinstance(action, ScheduleActionStartWorkflow) else ()
    return next((key_id_of(argument) for argument in arguments if isinstance(argument, Payload)), "")


async def _unserved_queues(client: Client, task_queue: str, graph: ServedGraph | None) -> tuple[str, ...]:
    workflows, activities = TaskQueueType.TASK_QUEUE_TYPE_WORKFLOW, TaskQueueType.TASK_QUEUE_TYPE_ACTIVITY
    swarms = queue_of_swarms(task_queue)
    queues = {
        task_queue: workflows,
        swarms: workflows,
        **({graph.task_queue: workflows, graph.run_queue: activities} if graph else {}),
        **{queue_of_provider(task_queue, provider): activities for provider in providers_of(tools_of(client).values())},
    }
    unserved: list[str] = []
    for name, kind in queues.items():
        request = DescribeTaskQueueRequest(
            namespace=client.namespace, task_queue=TaskQueue(name=name), task_queue_type=kind
        )
        if not (await client.workflow_service.describe_task_queue(request)).pollers:
            unserved.append(name)
    return tuple(unserved)


async def _redis(url: str) -> RedisFacts | str:
    shown = without_password(url)
    client = make_client(url, socket_timeout=_REDIS_TIMEOUT)
    try:
        info = await client.redis.info()
    except NoPermissionError:
        # The cache needs no permission for it.
        return RedisFacts(url=shown, version="of unknown version", memory_limit=0, policy="")
    except (RedisError, OSError) as error:
        return f"{shown} can't be used ({type(error).__name__}: {error})"
    finally:
        await client.close()
    if isinstance(client.redis, RedisCluster):
        info = next(iter(info.values()))
    return RedisFacts(
        url=shown, version=info["redis_version"], memory_limit=info["maxmemory"], policy=info["maxmemory_policy"]
    )


async def _simulator_problem(settings: Settings, endpoints: Endpoints) -> str | None:
    pack = load_tools(settings.tools)
    simulator = pack.simulator_for(pack.default_team(), endpoints.world_url) if pack.teams else None
    if simulator is None or settings.graph or not endpoints.world_url:
        return None
    try:
        async with aclosing(simulator):
            await simulator.read()
    except CountermandError as error:
        return str(error).partition(": ")[0]
    return ""


def _key_files(settings: Settings) -> list[Path]:
    """The existing files with private keys."""
    files = [settings.state_folder / name for name in (KEY_FILE, AUDIT_KEY_FILE, "access.key")]
    # If they are invalid, the connection to Temporal reports it.
    with suppress(ValueError, RuntimeError, OSError):
        tls = ClientConfigProfile.load(settings.temporal_profile or None).tls
        if tls and isinstance(tls.client_private_key, Path):
            files.append(tls.client_private_key)
    return [path for path in files if path.exists()]


def _audit_problem(settings: Settings) -> str:
    try:
        load_signer(settings.state_folder)
        for place, tables in ((log_location(settings), LogTables), (salts_location(settings), SaltTables)):
            # A worker creates a missing file.
            if isinstance(place, str):
                open_database(place, tables, create=False).dispose()
    except AuditError as error:
        return str(error)
    return ""


def _existing(folder: Path) -> Path:
    return next(path for path in (folder, *folder.parents) if path.exists())
