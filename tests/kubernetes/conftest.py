"""A real API server with our manifests. It has no nodes, so no pod runs."""

import secrets
import subprocess
from collections.abc import AsyncIterator, Generator
from contextlib import ExitStack, contextmanager

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from countermand.testing.servers import servers_group, until
from tests.kubernetes.cluster import Cluster
from tests.support.deployment import KUBERNETES
from tests.support.servers.redis_servers import free_port


@contextmanager
def running(*command: str) -> Generator[None]:
    with subprocess.Popen(command, process_group=servers_group()) as server:
        try:
            yield
        finally:
            server.kill()


@pytest.fixture(scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    folder = tmp_path_factory.mktemp("kubernetes")
    cluster = Cluster(folder, free_port(), secrets.token_hex())
    (folder / "tokens.csv").write_text(f"{cluster.token},admin,admin,system:masters\n")
    key = ec.generate_private_key(ec.SECP256R1())
    (folder / "key.pem").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption()))
    etcd_url = f"http://127.0.0.1:{free_port()}"
    etcd = running(
        "etcd",
        f"--data-dir={folder / 'etcd'}",
        f"--listen-client-urls={etcd_url}",
        f"--advertise-client-urls={etcd_url}",
        f"--listen-peer-urls=http://127.0.0.1:{free_port()}",
    )
    api_server = running(
        "kube-apiserver",
        f"--etcd-servers={etcd_url}",
        "--bind-address=127.0.0.1",
        "--advertise-address=127.0.0.1",
        "--endpoint-reconciler-type=none",
        f"--secure-port={cluster.port}",
        f"--cert-dir={folder}",
        f"--token-auth-file={folder / 'tokens.csv'}",
        "--authorization-mode=RBAC",
        "--service-account-issuer=https://kubernetes.default.svc",
        f"--service-account-key-file={folder / 'key.pem'}",
        f"--service-account-signing-key-file={folder / 'key.pem'}",
        "--service-cluster-ip-range=10.0.0.0/24",
    )

    async def is_ready() -> bool:
        return cluster.kubectl("get", "--raw=/readyz").returncode == 0

    with ExitStack() as stack:
        stack.enter_context(etcd)
        stack.enter_context(api_server)
        await until(is_ready)
        cluster.accepts("apply", "--validate=strict", "--kustomize", KUBERNETES)
        cluster.accepts("apply", "--validate=strict", "--filename", KUBERNETES / "mcp.yaml")
        # In a whole cluster, a controller creates it.
        cluster.accepts("create", "serviceaccount", "default")
        yield cluster
