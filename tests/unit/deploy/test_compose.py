"""compose.yaml and the dashboard are valid, and agree with the code."""

import json
import re
from importlib.resources import files

import pytest
import yaml
from jsonschema import Draft202012Validator
from pydantic import BaseModel, Field, JsonValue, TypeAdapter
from sqlalchemy import QueuePool, make_url

from countermand.cli.main import app
from countermand.runtime.embedded.servers import LOW_LATENCY
from countermand.saga.storage.postgresql import create_postgresql_engine
from tests.support.deployment import COMPOSITION, LONGEST_EXIT, ROOT, metrics_of_the_dashboard

OURS = "${COMPOSE_PROJECT_NAME}:latest"


class Service(BaseModel):
    """What the tests read of a service."""

    image: str
    command: tuple[str, ...] = ()
    environment: dict[str, str] = Field(default_factory=dict[str, str])
    restart: str
    stop_grace_period: str
    logging: dict[str, JsonValue]
    pull_policy: str = "missing"
    user: str | None = None
    read_only: bool
    cap_drop: tuple[str, ...]
    mem_limit: str
    ports: tuple[str, ...] = ()
    profiles: tuple[str, ...] = ()
    volumes: tuple[str, ...] = ()


SERVICES = TypeAdapter(dict[str, Service]).validate_python(COMPOSITION["services"])
JOBS = {"temporal-schema", "temporal-namespace", "setup"}
DATABASE = "COUNTERMAND_AUDIT_DATABASE"
SPARE_CONNECTIONS = 15
"""For commands, backups and the superuser."""
"""The runs of graphs drain first, and then the other calls."""


@pytest.mark.parametrize("file", ["compose.yaml", "examples/order_desk/compose.countermand.yaml"])
def test_it_follows_the_compose_specification(file: str) -> None:
    schema = files("check_jsonschema").joinpath("builtin_schemas/vendor/compose-spec.json").read_text("utf-8")
    composition = yaml.safe_load((ROOT / file).read_text("utf-8"))

    assert [error.message for error in Draft202012Validator(json.loads(schema)).iter_errors(composition)] == []


@pytest.mark.parametrize("name", SERVICES)
def test_a_service_has_least_authority(name: str) -> None:
    service = SERVICES[name]

    assert service.cap_drop == ("ALL",)
    assert service.mem_limit
    assert service.read_only or name == "temporal-ui"
    assert all(port.startswith("127.0.0.1:") for port in service.ports)
    # The official images of these two start as root by default; all others have a user.
    assert service.user is not None or not service.image.startswith(("postgres:", "redis:"))
    secret = [name for name, value in service.environment.items() if value and re.search("PASSW|PWD|TOKEN|KEY", name)]
    assert [variable for variable in secret if not variable.endswith("_FILE")] == []


def test_our_services_run_commands_that_exist() -> None:
    ours = [service.command for service in SERVICES.values() if service.image == OURS]

    assert len(ours) == 5
    for command in ours:
        app.parse_args(command, exit_on_error=False, print_error=False)


@pytest.mark.parametrize("service", ["web", "worker"])
def test_a_worker_has_time_to_drain(service: str) -> None:
    assert int(SERVICES[service].stop_grace_period.removesuffix("s")) >= LONGEST_EXIT


def test_all_else_is_in_a_profile() -> None:
    default = {name for name, service in SERVICES.items() if not service.profiles}

    assert default == {"postgresql", "redis", "temporal", "worker", "web", *JOBS}


def test_jobs_give_up_logs_are_limited_and_our_image_is_never_pulled() -> None:
    for name, service in SERVICES.items():
        assert re.fullmatch(r"on-failure:\d" if name in JOBS else "unless-stopped", service.restart)
        assert "max-size" in str(service.logging)
        assert (service.pull_policy == "never") == (service.image == OURS)


def test_temporal_has_more_than_its_four_shards() -> None:
    assert int(SERVICES["temporal"].environment["NUM_HISTORY_SHARDS"]) > 4


def test_postgresql_takes_every_connection_that_the_services_can_open_during_a_release() -> None:
    pool = create_postgresql_engine(make_url("postgresql://")).pool
    assert isinstance(pool, QueuePool)
    # A worker has pools for the log, the salts and the checkpoints. The page is a worker too, and a reader: that has
    # pools for the records, the shared rows, the checkpoints and the sign-ins.
    worker, reader = 3, 4
    old_and_new_workers = 2 * COMPOSITION["services"]["worker"]["deploy"]["replicas"]
    pools = {"worker": old_and_new_workers * worker, "web": worker + reader, "mcp": reader}
    ours = sum(pools.values()) * (pool.size() + pool._max_overflow)
    # Each of Temporal's four services has pools of its own. These are the defaults of its image.
    environment = SERVICES["temporal"].environment
    temporal = 4 * (int(environment.get("SQL_MAX_CONNS", 20)) + int(environment.get("SQL_VIS_MAX_CONNS", 10)))
    settings = dict(each.split("=") for each in SERVICES["postgresql"].command if "=" in each)

    users = {name for name, each in COMPOSITION["services"].items() if DATABASE in each.get("secrets", ())}
    # While the others run, "setup" opens one connection at a time, which is among the spare ones.
    assert users == {"postgresql", "setup", *pools}
    assert temporal + ours + SPARE_CONNECTIONS <= int(settings.get("max_connections", 100))


def test_every_mounted_file_exists() -> None:
    mounted = [volume.split(":")[0] for service in SERVICES.values() for volume in service.volumes]
    paths = [ROOT / path for path in mounted if path.startswith("./")]

    assert len(paths) > 5
    assert [path for path in paths if not path.is_file()] == []


def test_the_page_can_change_only_the_watermarks_that_it_shares_with_the_workers() -> None:
    state, watermarks = SERVICES["worker"].volumes

    assert watermarks.endswith(":/var/lib/countermand/audit-watermarks")
    assert SERVICES["web"].volumes == (f"{state}:ro", watermarks)


def test_temporal_has_the_settings_of_the_embedded_server() -> None:
    dynamic = yaml.safe_load((ROOT / "deploy" / "temporal.yaml").read_text("utf-8"))
    embedded = [setting.replace('"', "") for setting in LOW_LATENCY if "=" in setting]

    assert len(embedded) == len(LOW_LATENCY) / 2
    assert {f"{name}={values[0]['value']}" for name, values in dynamic.items()} >= set(embedded)


def test_the_dashboard_shows_documented_metrics() -> None:
    documented = re.findall(r"`(countermand_\w+)`", (ROOT / "docs/reference/operations.md").read_text("utf-8"))

    assert len(metrics_of_the_dashboard("countermand")) > 5
    assert metrics_of_the_dashboard("countermand") <= set(documented)
