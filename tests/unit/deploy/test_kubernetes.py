"""The manifests follow the schemas of Kubernetes, run commands that exist, and scale on the workers' queues."""

from collections.abc import Iterator

import kubernetes_validate
import pytest
import yaml
from pydantic import BaseModel, JsonValue, TypeAdapter

from countermand import Countermand
from countermand.agents.chat.served_graph import queue_of_runs
from countermand.cli.main import app
from countermand.saga.model.ids import queue_of_batches
from tests.support.deployment import KUBERNETES, LONGEST_EXIT


class Metadata(BaseModel):
    """A queue that the workers' number depends on."""

    taskQueue: str  # noqa: N815 - as in KEDA


class Trigger(BaseModel):
    """Starts workers."""

    metadata: Metadata


Resource = dict[str, JsonValue]


def resources() -> Iterator[Resource]:
    """The resources that ``kubectl apply -k`` creates, and the optional ones."""
    for file in [*yaml.safe_load((KUBERNETES / "kustomization.yaml").read_text("utf-8"))["resources"], "mcp.yaml"]:
        yield from yaml.safe_load_all((KUBERNETES / file).read_text("utf-8"))


def commands(value: JsonValue) -> Iterator[list[str]]:
    """The arguments of all containers and of their hooks."""
    if isinstance(value, dict):
        if "args" in value:
            yield TypeAdapter(list[str]).validate_python(value["args"])
        if "command" in value:
            yield TypeAdapter(list[str]).validate_python(value["command"])[1:]
        value = list(value.values())
    if isinstance(value, list):
        for part in value:
            yield from commands(part)


@pytest.mark.parametrize("version", ["1.31", "1.37"])
def test_the_manifests_follow_the_schemas(version: str) -> None:
    for resource in resources():
        kubernetes_validate.validate(resource, version, strict=True)


def test_the_containers_run_commands_that_exist() -> None:
    found = list(commands(list(resources())))

    found.remove(["/opt/rollout.py", "activate"])
    found.remove(["/opt/rollout.py", "drain"])

    assert sorted(arguments[0] for arguments in found) == ["admin", "cache", "web", "worker"]
    for arguments in found:
        app.parse_args(arguments, exit_on_error=False, print_error=False)


@pytest.mark.parametrize("file", ["web.yaml", "worker.yaml"])
def test_a_worker_has_time_to_drain(file: str) -> None:
    deployment = next(yaml.safe_load_all((KUBERNETES / file).read_text("utf-8")))

    assert deployment["spec"]["template"]["spec"]["terminationGracePeriodSeconds"] >= LONGEST_EXIT


@pytest.mark.parametrize("file", ["web.yaml", "worker.yaml"])
def test_whoever_writes_to_the_database_can_keep_a_watermark(file: str) -> None:
    deployment = next(yaml.safe_load_all((KUBERNETES / file).read_text("utf-8")))
    (container,) = deployment["spec"]["template"]["spec"]["containers"]

    assert {"name": "state", "mountPath": "/var/lib/countermand"} in container["volumeMounts"]


def test_workers_scale_on_every_queue_that_they_serve() -> None:
    scaling = yaml.safe_load((KUBERNETES / "scaling.yaml").read_text("utf-8"))
    triggers = TypeAdapter(list[Trigger]).validate_python(scaling["spec"]["triggers"])

    chats = Countermand(name="shop").task_queue.removesuffix("-test")
    served = {
        chats,
        queue_of_batches(chats),
        queue_of_runs(chats, "app.agent"),
    }
    assert {trigger.metadata.taskQueue for trigger in triggers} == served
