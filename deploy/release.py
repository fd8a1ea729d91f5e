"""Releases new code under compose.yaml. Open sagas finish on the old workers, while new ones start on the new workers.

Usage: ``python3 deploy/release.py``, in the folder countermand-deploy. If it is interrupted, run it again.
"""

import json
import subprocess
import sys
from dataclasses import dataclass

ROLLOUT = "/opt/rollout.py"
"""Where the image has deploy/rollout.py, which runs Temporal's CLI."""

STRANDS_SAGAS = 4
"""The exit code with which ``countermand upgrade check`` refuses a build."""


@dataclass(frozen=True)
class Container:
    """A container of the project. ``image`` is an id, which tells builds apart; they all have the same tag."""

    id: str
    service: str
    image: str
    created: str


def run(*arguments: str) -> None:
    """Run a Docker command, and show its output."""
    subprocess.run(["docker", *arguments], check=True)  # noqa: S603, S607 - the user's Docker


def read(*arguments: str) -> str:
    """Run a Docker command, and return its output."""
    return subprocess.check_output(["docker", *arguments], text=True).strip()  # noqa: S603, S607 - the user's Docker


def containers(*selection: str) -> list[Container]:
    """The containers that ``docker compose ps`` lists, except those of ``docker compose run``."""
    ids = read("compose", "ps", "--quiet", *selection).split()
    found: list[Container] = []
    for described in json.loads(read("inspect", *ids)) if ids else ():
        labels = described["Config"]["Labels"]
        if labels["com.docker.compose.oneoff"] == "False":
            service = labels["com.docker.compose.service"]
            found.append(Container(described["Id"], service, described["Image"], described["Created"]))
    return found


def remove(workers: list[Container]) -> None:
    """Stop workers, which first finish their calls."""
    if ids := [worker.id for worker in workers]:
        run("stop", *ids)
        run("rm", *ids)


def add_workers(total: int) -> bool:
    """Add workers of the new image until there are ``total`` in all, and return whether they have started."""
    try:
        run("compose", "run", "--rm", "--no-deps", "-T", "setup")
        run("compose", "up", "--wait", "--no-deps", "--no-recreate", "--scale", f"worker={total}", "worker")
    except subprocess.CalledProcessError:
        return False
    return True


def activate() -> bool:
    """Start new sagas on the new build, and return False if it is refused. After any other error it may be active."""
    try:
        run("compose", "run", "--rm", "--no-deps", "-T", "--entrypoint", "python", "worker", ROLLOUT, "activate")
    except subprocess.CalledProcessError as error:
        if error.returncode != STRANDS_SAGAS:
            raise
        return False
    return True


def main() -> None:
    """Build the image, activate it, and retire the workers of all other images."""
    services = json.loads(read("compose", "config", "--format", "json"))["services"]
    tag = services["worker"]["image"]
    before = containers("--all", "worker")
    if not before:
        sys.exit("there is no worker to replace: run 'docker compose up --build --wait'")
    run("compose", "build")
    image = read("image", "inspect", "--format", "{{.Id}}", tag)
    old = [worker for worker in before if worker.image != image]
    has_started = add_workers(len(old) + services["worker"]["deploy"]["replicas"])
    if not (has_started and activate()):
        remove([worker for worker in containers("--all", "worker") if worker not in before])
        # Otherwise the next 'docker compose up' would start the build that has failed.
        run("tag", max(before, key=lambda worker: worker.created).image, tag)
        sys.exit("nothing was released, and the old workers continue: fix the error above, and run this again")
    # The page, and whatever else runs our image.
    others = {one.service for one in containers() if services.get(one.service, {}).get("image") == tag} - {"worker"}
    if others:
        run("compose", "up", "--wait", "--no-deps", *others)
    print("Waiting for the sagas of the old workers. You can interrupt this, and run it again later.", flush=True)
    for worker in old:
        run("exec", worker.id, "python", ROLLOUT, "drain")
    remove(old)
    print("Released.")


if __name__ == "__main__":
    if sys.argv[1:]:
        sys.exit(__doc__)
    try:
        main()
    except subprocess.CalledProcessError as error:
        sys.exit(f"'{' '.join(error.cmd)}' has failed: fix the error above, and run this again")
    except KeyboardInterrupt:
        sys.exit("interrupted: run this again to finish the release")
