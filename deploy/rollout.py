"""Activates or drains the build of a worker's container with Temporal's CLI, as in docs/guides/upgrades.md.

Usage: ``python /opt/rollout.py activate``, or ``drain``. release.py and the hooks of kubernetes/worker.yaml run it.
"""

import json
import os
import subprocess
import sys
import time
from contextlib import suppress

from countermand import Settings
from countermand.cli.options.graphs import default_graph
from countermand.cli.options.sagas import own_queues
from countermand.runtime.worker_versioning import deployment_of

CONNECT_SECONDS = 120
"""How long a build's workers may take to connect. Until they have, Temporal refuses to activate it."""

PAUSE_SECONDS = 2


class Build:
    """The build that the settings name."""

    def __init__(self, settings: Settings) -> None:
        if not settings.build_id:
            sys.exit("no build is named: set COUNTERMAND_BUILD_ID")
        self._id = settings.build_id
        task_queue, _ = own_queues(settings)
        self._deployment = deployment_of(task_queue, self._id).version.deployment_name
        self._connection = ["--address", settings.temporal_host, "--namespace", settings.namespace]
        if settings.temporal_profile:
            self._connection += ["--profile", settings.temporal_profile]

    def activate(self) -> None:
        """Start new sagas on this build. Exits with the code of ``upgrade check`` if that fails."""
        # Each pod runs this when it starts. One stranded step must not keep the current build's pods from restarting.
        if self._is_current():
            return
        if exit_code := subprocess.call([sys.executable, "-m", "countermand", "upgrade", "check"]):
            sys.exit(exit_code)

        deadline = time.monotonic() + CONNECT_SECONDS
        while time.monotonic() < deadline:
            with suppress(subprocess.CalledProcessError):
                self._run("set-current-version", "--deployment-name", self._deployment, "--build-id", self._id, "--yes")
                return
            time.sleep(PAUSE_SECONDS)
        sys.exit(f"build {self._id} was not activated: see the errors above")

    def drain(self) -> None:
        """Wait while this build is replaced and still has sagas, also through outages of Temporal."""
        while True:
            with suppress(subprocess.CalledProcessError):
                if not self._is_draining():
                    return
            time.sleep(PAUSE_SECONDS)

    def _is_current(self) -> bool:
        if not self._has_deployment():
            return False
        described = json.loads(self._run("describe", "--name", self._deployment))
        return described["routingConfig"]["currentVersionBuildID"] == self._id

    def _is_draining(self) -> bool:
        if not self._has_deployment():
            return False
        described = json.loads(self._run("describe", "--name", self._deployment))
        statuses = {version["BuildID"]: version["drainageStatus"] for version in described["versionSummaries"]}
        return statuses.get(self._id) == "draining"

    def _has_deployment(self) -> bool:
        """Whether any build has had a worker. The exit code of ``describe`` does not tell that from an outage."""
        return any(deployment["name"] == self._deployment for deployment in json.loads(self._run("list")))

    def _run(self, *arguments: str) -> str:
        command = ["temporal", "worker", "deployment", *arguments, *self._connection, "--output", "json"]
        return subprocess.check_output(command, text=True)  # noqa: S603 - the arguments are the container's settings


if __name__ == "__main__":
    # A worker also finds its graph in langgraph.json, but ``upgrade check`` reads only this variable.
    if graph := default_graph():
        os.environ["COUNTERMAND_APP"] = graph
    match sys.argv[1:]:
        case ["activate"]:
            Build(Settings()).activate()
        case ["drain"]:
            Build(Settings()).drain()
        case _:
            sys.exit(__doc__)
