"""A client of the API server that the fixture ``cluster`` starts."""

import json
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any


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
