"""Connecting to Temporal."""

import asyncio

from temporalio.api.workflowservice.v1 import DescribeNamespaceRequest
from temporalio.client import Client, Plugin
from temporalio.converter import DataConverter
from temporalio.envconfig import ClientConfig, ClientConnectConfig
from temporalio.plugin import SimplePlugin
from temporalio.runtime import Runtime
from temporalio.service import RPCError, RPCStatusCode

from countermand.payloads.converter import data_converter
from countermand.payloads.encryption import load_cipher
from countermand.payloads.folder import storage_in
from countermand.runtime.connection_problems import describe_problem
from countermand.runtime.embedded.endpoints import Endpoints
from countermand.saga.model.errors import TemporalUnreachable
from countermand.saga.model.serving import ToolsetInterceptor
from countermand.saga.model.toolset import Toolset
from countermand.settings import Settings
from countermand.telemetry.configured import tracing_plugins
from countermand.telemetry.runtimes import silent_runtime

_CONNECT_DEADLINE = 5.0
_RETRY_AFTER = 0.1


async def connect(
    endpoints: Endpoints,
    plugin: Plugin | None = None,
    *,
    settings: Settings | None = None,
    tools: Toolset | None = None,
    patience: float = 0.0,
    runtime: Runtime | None = None,
) -> Client:
    """Connect a client for sagas.

    For a server that is not embedded, TLS and the API key come from Temporal's standard settings: ``TEMPORAL_*``
    variables or a profile in its TOML file.

    Args:
        endpoints: The address of Temporal.
        plugin: A worker's ``CountermandPlugin``. Other clients need only its data converter, and start much faster.
        settings: Name the TLS profile, the keys, the payload folder and the records; by default from the environment.
        tools: For a client without the plugin that reads the steps of sagas.
        patience: Seconds to keep trying, for a process that may start before its server.
        runtime: For a worker that serves metrics, or has a log; by default the client has neither.

    Raises:
        TemporalUnreachable: Nothing responds at the address, the API key is rejected, or the namespace does not exist.
    """
    settings = settings or Settings()
    profile: ClientConnectConfig = {} if endpoints.embedded or settings.test_server else load_profile(settings)
    converter = await asyncio.to_thread(configured_converter, settings)
    plugins = [*([plugin] if plugin else []), *tracing_plugins()]
    if tools is not None:
        from countermand.runtime.audit_log import open_records  # noqa: PLC0415 - other clients start faster without SQL

        plugins.append(
            SimplePlugin("countermand.Toolset", interceptors=[ToolsetInterceptor(tools), open_records(settings)])
        )
    until = asyncio.get_running_loop().time() + patience
    while True:
        try:
            return await _connect(endpoints, plugins, converter, profile, runtime or silent_runtime())
        except TemporalUnreachable:
            if asyncio.get_running_loop().time() >= until:
                raise
        await asyncio.sleep(_RETRY_AFTER)


def configured_converter(settings: Settings) -> DataConverter:
    """The data converter that reads and writes histories as these settings say. Raises ``EncryptionError``."""
    storing = DataConverter(external_storage=storage_in(settings.payload_folder))
    return data_converter(load_cipher(settings.state_folder), storing, accept_plain=settings.accept_plain_payloads)


def load_profile(settings: Settings) -> ClientConnectConfig:
    """Temporal's standard settings: ``TEMPORAL_*`` variables, and the profile of its TOML file.

    Raises:
        TemporalUnreachable: They are invalid, or name a file that can't be read.
    """
    try:
        return ClientConfig.load_client_connect_config(profile=settings.temporal_profile or None)
    except (ValueError, RuntimeError, OSError) as error:
        raise TemporalUnreachable(f"Temporal's standard settings (TEMPORAL_*) are invalid: {error}") from error


async def _connect(
    endpoints: Endpoints,
    plugins: list[Plugin],
    converter: DataConverter,
    profile: ClientConnectConfig,
    runtime: Runtime,
) -> Client:
    host, namespace = endpoints.temporal_host, endpoints.namespace
    try:
        async with asyncio.timeout(_CONNECT_DEADLINE):
            client = await Client.connect(
                host,
                namespace=namespace,
                plugins=plugins,
                data_converter=converter,
                runtime=runtime,
                tls=profile.get("tls", False),
                api_key=profile.get("api_key"),
                rpc_metadata=profile.get("rpc_metadata", {}),
            )
            await client.workflow_service.describe_namespace(DescribeNamespaceRequest(namespace=namespace))
    except RPCError as error:
        if error.status == RPCStatusCode.NOT_FOUND:
            raise TemporalUnreachable(
                f"Temporal at {host} has no namespace {namespace!r}: create it with `temporal operator namespace "
                f"create -n {namespace} --retention 7d --address {host}`, or set COUNTERMAND_NAMESPACE"
            ) from error
        raise TemporalUnreachable(f"Temporal at {host} rejected the connection: {error.message}") from error
    except (RuntimeError, TimeoutError) as error:
        raise TemporalUnreachable(await describe_problem(host, profile.get("tls", False))) from error
    return client
