"""Connects a client to Temporal as the settings say, and explains why a connection has failed."""

import asyncio
import base64
import hashlib
import ssl
from collections.abc import Container
from datetime import timedelta
from typing import NamedTuple

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from temporalio.api.workflowservice.v1 import DescribeNamespaceRequest
from temporalio.client import Client, Interceptor, Plugin
from temporalio.converter import DataConverter
from temporalio.envconfig import ClientConfig, ClientConnectConfig
from temporalio.plugin import SimplePlugin
from temporalio.runtime import Runtime
from temporalio.service import GrpcCompression, RPCError, RPCStatusCode, TLSConfig

from countermand.payloads.converter import data_converter, storage_in
from countermand.payloads.encryption import KEY_VARIABLE, EncryptionError, load_cipher
from countermand.runtime.embedded.endpoints import ServerEndpoints, access_secret
from countermand.runtime.request_retries import OUTAGE, RequestRetryPlugin
from countermand.runtime.temporal_internals import denial_in
from countermand.saga.audit.keys import LocalSigner
from countermand.saga.audit.signatures import DecisionSigner
from countermand.saga.model.errors import TemporalDown, TemporalUnreachable
from countermand.saga.model.toolset import Toolset, ToolsetInterceptor
from countermand.saga.model.types import SagaOptions
from countermand.settings import Settings
from countermand.telemetry.configured import tracing_plugins
from countermand.telemetry.runtimes import silent_runtime

# In seconds.
_CONNECT_TIMEOUT = 5.0
_DIAGNOSIS_TIMEOUT = 3.0
_RETRY_AFTER = 0.1


class ConnectionDigests(NamedTuple):
    """Stand for the settings of a connection in ``known_servers.py``.

    Attributes:
        address: The address and the namespace. If nothing listens there, no other setting can be the cause.
        with_tls: Those, and the settings of TLS. A server that rejects a certificate hangs up without an answer, but so
            does a load balancer whose server is down.
    """

    address: str
    with_tls: str


def connection_digests(host: str, namespace: str, tls: TLSConfig | bool) -> ConnectionDigests:
    """Return the digests of a connection's settings."""
    certificates = (tls.server_root_ca_cert, tls.domain, tls.client_cert) if isinstance(tls, TLSConfig) else tls
    address = hashlib.sha256(repr((host, namespace)).encode()).hexdigest()
    return ConnectionDigests(address, hashlib.sha256(repr((address, certificates)).encode()).hexdigest())


async def connect(
    endpoints: ServerEndpoints,
    plugin: Plugin | None = None,
    *,
    settings: Settings | None = None,
    tools: Toolset | None = None,
    conversations: Interceptor | None = None,
    patience: float = 0.0,
    known: Container[str] = (),
    runtime: Runtime | None = None,
    is_restoring: bool = False,
) -> Client:
    """Connect a client for sagas.

    For a server that is not embedded, TLS and the API key come from Temporal's standard settings: ``TEMPORAL_*``
    variables or a profile in its TOML file.

    Args:
        endpoints: The address of Temporal.
        plugin: A worker's ``CountermandPlugin``. Other clients need only its data converter, and start much faster.
        settings: Name the TLS profile, the keys, the payload folder and the records; by default from the environment.
        tools: For a client without the plugin that reads the steps of sagas.
        conversations: The ``ConversationStore``, for a client without the plugin that chats.
        patience: Seconds to keep trying, for a process that may start before its server.
        known: The ``ConnectionDigests`` of settings that have worked before.
        runtime: For a worker that serves metrics, or has a log; by default the client has neither.
        is_restoring: Accept a database that is not yet the namespace's.

    Raises:
        TemporalDown: Nothing responds, although the settings are ``known``. This is raised without ``patience``.
        TemporalUnreachable: Nothing responds at the address, the API key is rejected, or the namespace does not exist.
        EncryptionError: There is no payload key, and the settings don't allow that.
        WrongDatabase: The client would read steps or conversations from another database than its namespace's.
    """
    settings = settings or Settings()
    # The user's TEMPORAL_* variables are for a real cluster. Its TLS would make a connection to these servers fail.
    is_local = endpoints.embedded or settings.test_server
    profile: ClientConnectConfig = {} if is_local else load_profile(settings)
    converter = await asyncio.to_thread(configured_converter, settings)

    plugins: list[Plugin] = [plugin] if plugin else []
    plugins += tracing_plugins()
    # A process that runs sagas waits for Temporal to return. A command or a page reports the outage instead.
    outage_for = settings.outage_seconds if plugin else 0
    server_folder = settings.state_folder if endpoints.embedded else None
    plugins.append(
        RequestRetryPlugin(throttled_for=settings.admission_seconds, outage_for=outage_for, server_folder=server_folder)
    )
    if tools is not None:
        plugins.append(_reader_plugin(tools, settings))
    if conversations is not None:
        plugins.append(SimplePlugin("countermand.Conversations", interceptors=[conversations]))
    if approver := load_approver(settings):
        plugins.append(SimplePlugin("countermand.Approver", interceptors=[DecisionSigner(approver)]))

    deadline = asyncio.get_running_loop().time() + patience
    while True:
        try:
            client = await _connect(endpoints, plugins, converter, profile, runtime or silent_runtime(), known=known)
        except TemporalUnreachable as error:
            if isinstance(error, TemporalDown) or asyncio.get_running_loop().time() >= deadline:
                raise
            await asyncio.sleep(_RETRY_AFTER)
        else:
            break

    _check_encrypted(client, endpoints, settings)
    reads_database = tools is not None or conversations is not None
    if reads_database and not is_restoring:
        await _check_database(client, settings)
    return client


def _reader_plugin(tools: Toolset, settings: Settings) -> Plugin:
    """Return a plugin that attaches the tools and the records to a client, for ``tools_of`` and ``records_of``."""
    from countermand.runtime import databases  # noqa: PLC0415 - other clients start faster without SQL

    # These interceptors only carry the objects: a client has no other place for them.
    carriers = [ToolsetInterceptor(tools), databases.open_records(settings), databases.open_shared_database(settings)]
    return SimplePlugin("countermand.Toolset", interceptors=carriers)


async def _check_database(client: Client, settings: Settings) -> None:
    from countermand.runtime.databases import log_location  # noqa: PLC0415 - other clients start faster without SQL
    from countermand.saga.recovery.namespace_database import check_same_database  # noqa: PLC0415

    await check_same_database(client, log_location(settings))


def _check_encrypted(client: Client, endpoints: ServerEndpoints, settings: Settings) -> None:
    """Refuse to use external servers without a payload key, unless the settings explicitly allow that."""
    # Embedded servers create their own key, and a test server holds no real data.
    may_be_plain = endpoints.embedded or settings.test_server or settings.accept_plain_payloads
    if client.data_converter.payload_codec is None and not may_be_plain:
        raise EncryptionError(
            f"there is no payload key, so anyone who reaches the servers could read and forge sagas: set "
            f"{KEY_VARIABLE} to the output of 'openssl rand -base64 32', or COUNTERMAND_ACCEPT_PLAIN_PAYLOADS=true"
        )


def configured_converter(settings: Settings) -> DataConverter:
    """The data converter that reads and writes histories as these settings say. Raises ``EncryptionError``."""
    base = DataConverter(external_storage=storage_in(settings.payload_folder))
    return data_converter(load_cipher(settings.state_folder), base, accept_plain=settings.accept_plain_payloads)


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
    endpoints: ServerEndpoints,
    plugins: list[Plugin],
    converter: DataConverter,
    profile: ClientConnectConfig,
    runtime: Runtime,
    *,
    known: Container[str],
) -> Client:
    """Make one attempt to connect. Any failure raises ``TemporalUnreachable``, with advice for its cause."""
    host = endpoints.temporal_host
    namespace = endpoints.namespace
    tls = profile.get("tls") or False
    try:
        async with asyncio.timeout(_CONNECT_TIMEOUT):
            client = await Client.connect(
                host,
                namespace=namespace,
                plugins=plugins,
                data_converter=converter,
                runtime=runtime,
                tls=tls,
                api_key=profile.get("api_key"),
                rpc_metadata=profile.get("rpc_metadata", {}),
                # Encrypted payloads don't shrink, so gzip would only cost time, here and in the server.
                grpc_compression=GrpcCompression.NONE,
            )
        await _describe_namespace(client)
    except RPCError as error:
        if error.status == RPCStatusCode.NOT_FOUND:
            raise TemporalUnreachable(
                f"Temporal at {host} has no namespace {namespace!r}: create it with `temporal operator namespace "
                f"create -n {namespace} --retention 7d --address {host}`, or set COUNTERMAND_NAMESPACE"
            ) from error
        if error.status in OUTAGE:
            raise await _diagnose(host, namespace, tls, known) from error
        raise TemporalUnreachable(f"Temporal at {host} rejected the connection: {error.message}") from error
    except (RuntimeError, TimeoutError) as error:
        if (denial := denial_in(error)) is not None:
            raise TemporalUnreachable(
                f"Temporal at {host} rejected the connection ({denial}): check TEMPORAL_API_KEY and its permissions"
            ) from error
        raise await _diagnose(host, namespace, tls, known) from error
    return client


async def _describe_namespace(client: Client) -> None:
    """Raise ``RPCError`` if the namespace does not exist, or Temporal's database is down: connecting shows neither."""
    request = DescribeNamespaceRequest(namespace=client.namespace)
    try:
        # A request with a timeout of its own does not wait for the end of an outage, nor for a rate limit.
        await client.workflow_service.describe_namespace(request, timeout=timedelta(seconds=_CONNECT_TIMEOUT))
    except RPCError as error:
        if error.status is not RPCStatusCode.RESOURCE_EXHAUSTED:
            raise
        await client.workflow_service.describe_namespace(request)


# Why a connection to Temporal failed. The SDK reports most causes as the same error.


async def _diagnose(host: str, namespace: str, tls: TLSConfig | bool, known: Container[str]) -> TemporalUnreachable:
    """Connect again without the SDK, and return an error that says what fails and how to fix it."""
    digests = connection_digests(host, namespace, tls)
    down = TemporalDown(f"Temporal at {host} has worked before, and does not respond now")
    try:
        await _open_and_close_socket(host, tls)
    except ssl.SSLCertVerificationError as error:
        return TemporalUnreachable(
            f"Temporal's certificate at {host} is not trusted ({error.verify_message}): set "
            "TEMPORAL_TLS_SERVER_CA_CERT_PATH to its authority, or TEMPORAL_TLS_SERVER_NAME to the name it is for"
        )
    except ssl.SSLError as error:
        problem = f"TLS fails at {host} ({error.reason}): does the server use TLS, and are the certificates in PEM?"
    except OSError:
        if digests.address in known:
            return down
        problem = f"Temporal does not respond at {host}: start it, or set COUNTERMAND_TEMPORAL_HOST"
    else:
        # The socket has opened, so the SDK's connection must have failed after that.
        problem = f"the server at {host} does not respond as Temporal: if it requires TLS, set TEMPORAL_TLS=true"
        if tls:
            problem = (
                f"Temporal at {host} closes the connection: set TEMPORAL_TLS_CLIENT_CERT_PATH and "
                "TEMPORAL_TLS_CLIENT_KEY_PATH to a client certificate that it accepts"
            )
    return down if digests.with_tls in known else TemporalUnreachable(problem)


async def _open_and_close_socket(address: str, tls: TLSConfig | bool) -> None:
    """Connect with Python's own sockets, whose errors distinguish a bad certificate from a server that is down."""
    context = None
    server_name = None
    if tls:
        config = tls if isinstance(tls, TLSConfig) else TLSConfig()
        authorities = config.server_root_ca_cert
        context = ssl.create_default_context(cadata=authorities.decode() if authorities else None)
        server_name = config.domain or None

    host, _, port = address.rpartition(":")
    host = host.strip("[]")  # An IPv6 address is written in brackets.
    async with asyncio.timeout(_DIAGNOSIS_TIMEOUT):
        _, writer = await asyncio.open_connection(host, int(port), ssl=context, server_hostname=server_name)
    writer.transport.abort()


# The key with which the user of embedded servers signs decisions about approvals and residuals.
#
# On some systems, every user can send updates to the embedded Temporal server. So a saga that is started there accepts
# only decisions signed with a key from the state folder.


def load_approver(settings: Settings) -> LocalSigner | None:
    """Return the key that signs operators' decisions; None unless embedded, as other servers authenticate clients."""
    if not settings.embedded:
        return None
    seed = hashlib.sha256(f"approvals {access_secret(settings.state_folder)}".encode()).digest()
    return LocalSigner(Ed25519PrivateKey.from_private_bytes(seed))


def options_of(settings: Settings) -> SagaOptions:
    """The options of sagas that a command starts."""
    approver = load_approver(settings)
    return SagaOptions(
        recovery_timeout=settings.recovery_timeout,
        retransmission_time=settings.retransmission_time,
        heal_for=timedelta(hours=settings.heal_hours),
        approver=base64.b64encode(approver.public).decode() if approver else "",
    )
