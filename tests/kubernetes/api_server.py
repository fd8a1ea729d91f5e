"""``make test-kubernetes``: a real API server accepts the manifests. It has no nodes, so no pod runs."""

import json
import secrets
import subprocess
from collections.abc import AsyncIterator, Generator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from countermand.testing.servers import servers_group, until
from tests.support.servers.redis_servers import free_port
from tests.unit.deploy.test_kubernetes import FOLDER


@dataclass(frozen=True)
class Cluster:
    """An API server on the loopback interface."""

    folder: Path
    port: int
    token: str

    def kubectl(self, *arguments: str | Path, piped: object = None) -> subprocess.CompletedProcess[str]:
        """Run a command in our namespace. It fails on a warning, as pod security gives one for a deployment."""
        options = [
            "--kubeconfig=/dev/null",
            f"--cache-dir={self.folder / 'cache'}",
            f"--server=https://127.0.0.1:{self.port}",
            f"--certificate-authority={self.folder / 'apiserver.crt'}",
            f"--token={self.token}",
            "--namespace=countermand",
            "--warnings-as-errors",
        ]
        command = ["kubectl", *options, *arguments]
        return subprocess.run(command, input=json.dumps(piped), capture_output=True, text=True, check=False)

    def accepts(self, *arguments: str | Path) -> str:
        ran = self.kubectl(*arguments)
        assert ran.returncode == 0, ran.stderr
        return ran.stdout

    def pods(self) -> dict[str, Any]:
        """By name, the pod that each deployment would create."""
        deployments = json.loads(self.accepts("get", "deployments", "--output=json"))["items"]
        return {deployment["metadata"]["name"]: deployment["spec"]["template"]["spec"] for deployment in deployments}

    def why_refused(self, pod: object) -> str:
        """Empty if a pod with this specification is admitted."""
        resource = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "pod"}, "spec": pod}
        return self.kubectl("create", "--dry-run=server", "--filename=-", piped=resource).stderr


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
        cluster.accepts("apply", "--validate=strict", "--kustomize", FOLDER)
        cluster.accepts("apply", "--validate=strict", "--filename", FOLDER / "mcp.yaml")
        # In a whole cluster, a controller creates it.
        cluster.accepts("create", "serviceaccount", "default")
        yield cluster


def test_the_pods_of_all_deployments_are_admitted(cluster: Cluster) -> None:
    refusals = {name: cluster.why_refused(pod) for name, pod in cluster.pods().items()}

    assert refusals == {"mcp": "", "web": "", "worker": ""}


def test_the_namespace_enforces_restricted_pod_security(cluster: Cluster) -> None:
    pod = cluster.pods()["worker"]
    del pod["securityContext"]["runAsNonRoot"]

    assert 'violates PodSecurity "restricted' in cluster.why_refused(pod)
