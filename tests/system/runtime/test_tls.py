"""Mutual TLS to Temporal, configured by its standard variables. A proxy adds TLS to the development server."""

import ssl
from collections.abc import AsyncGenerator
from dataclasses import dataclass
from pathlib import Path

import pytest
from temporalio.client import Client

from countermand.runtime.client import connect
from countermand.runtime.embedded import ServerEndpoints
from countermand.saga import TemporalUnreachable
from tests.support.servers.certificates import write_certificate
from tests.support.servers.tcp_proxy import tcp_proxy


@dataclass(frozen=True)
class Secured:
    """A server that requires a client certificate; the variables that connect to it; and an unrelated certificate."""

    endpoints: ServerEndpoints
    variables: dict[str, str]
    unrelated: tuple[Path, Path]


@pytest.fixture(autouse=True)
def _own_state_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COUNTERMAND_STATE_FOLDER", str(tmp_path))


@pytest.fixture
async def secured(temporal_local: Client, tmp_path: Path) -> AsyncGenerator[Secured]:
    for name in ("server", "client", "unrelated"):
        (tmp_path / name).mkdir()
    certificate, key = write_certificate(tmp_path / "server")
    client_certificate, client_key = write_certificate(tmp_path / "client")
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=client_certificate)
    tls.verify_mode = ssl.CERT_REQUIRED
    tls.load_cert_chain(certificate, key)
    tls.set_alpn_protocols(["h2"])
    port = int(temporal_local.service_client.config.target_host.rpartition(":")[2])
    async with tcp_proxy(port, tls) as proxy:
        yield Secured(
            ServerEndpoints(
                temporal_host=f"127.0.0.1:{proxy.port}",
                namespace=temporal_local.namespace,
                task_queue="q",
                redis_url="",
                world_url="",
            ),
            {
                "TEMPORAL_TLS": "true",
                "TEMPORAL_TLS_SERVER_CA_CERT_PATH": str(certificate),
                "TEMPORAL_TLS_CLIENT_CERT_PATH": str(client_certificate),
                "TEMPORAL_TLS_CLIENT_KEY_PATH": str(client_key),
            },
            write_certificate(tmp_path / "unrelated"),
        )


@pytest.mark.gate
async def test_a_client_with_a_certificate_connects(secured: Secured, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in secured.variables.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("COUNTERMAND_ACCEPT_PLAIN_PAYLOADS", "true")

    client = await connect(secured.endpoints)

    assert await client.count_workflows()


@pytest.mark.parametrize(
    ("changed", "message"),
    [
        (
            {"TEMPORAL_TLS_SERVER_CA_CERT_PATH": "certificate"},
            "is not trusted .*: set TEMPORAL_TLS_SERVER_CA_CERT_PATH",
        ),
        ({"TEMPORAL_TLS_SERVER_NAME": "other.example"}, "is not trusted .*TEMPORAL_TLS_SERVER_NAME to the name"),
        (
            {"TEMPORAL_TLS_CLIENT_CERT_PATH": "certificate", "TEMPORAL_TLS_CLIENT_KEY_PATH": "key"},
            "closes the connection: set TEMPORAL_TLS_CLIENT_CERT_PATH",
        ),
        (dict.fromkeys(("TEMPORAL_TLS_CLIENT_CERT_PATH", "TEMPORAL_TLS_CLIENT_KEY_PATH"), ""), "closes the connection"),
        ({"TEMPORAL_TLS": "false"}, "if it requires TLS, set TEMPORAL_TLS=true"),
    ],
)
async def test_a_wrong_certificate_is_rejected_with_the_variable_to_set(
    secured: Secured, monkeypatch: pytest.MonkeyPatch, changed: dict[str, str], message: str
) -> None:
    certificate, key = map(str, secured.unrelated)
    paths = {"certificate": certificate, "key": key}
    for name, value in {**secured.variables, **changed}.items():
        if value:
            monkeypatch.setenv(name, paths.get(value, value))

    with pytest.raises(TemporalUnreachable, match=message):
        await connect(secured.endpoints)


async def test_tls_to_a_server_without_it_is_an_error(temporal_local: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TEMPORAL_TLS", "true")
    host = temporal_local.service_client.config.target_host
    plain = ServerEndpoints(temporal_host=host, namespace="default", task_queue="q", redis_url="", world_url="")

    with pytest.raises(TemporalUnreachable, match="does the server use TLS"):
        await connect(plain)
