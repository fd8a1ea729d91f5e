"""compose.yaml and the dashboard are valid, and agree with the code."""

import json
import re
from importlib.resources import files

import pytest
import yaml
from jsonschema import Draft202012Validator

from countermand.cli.main import app
from countermand.runtime.embedded.servers import LOW_LATENCY
from countermand.settings import Settings
from tests.support.servers.compose_services import ROOT, read_composition

COMPOSITION = read_composition()
SERVICES = COMPOSITION.services
LONGEST_EXIT = Settings.model_fields["drain_seconds"].default + 20


def test_it_follows_the_compose_specification() -> None:
    schema = files("check_jsonschema").joinpath("builtin_schemas/vendor/compose-spec.json").read_text("utf-8")
    composition = yaml.safe_load((ROOT / "compose.yaml").read_text("utf-8"))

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
    secret = [variable for variable in service.environment if re.search("PASSWORD|PWD|TOKEN|KEY", variable)]
    assert [variable for variable in secret if not variable.endswith("_FILE")] == []


def test_our_services_run_commands_that_exist() -> None:
    ours = [service.command for service in SERVICES.values() if service.image == "countermand:latest"]

    assert len(ours) > 5
    for command in ours:
        app.parse_args(command, exit_on_error=False, print_error=False)


@pytest.mark.parametrize("name", ["worker", "swarm-worker"])
def test_a_worker_has_time_to_drain(name: str) -> None:
    assert int(SERVICES[name].stop_grace_period.removesuffix("s")) >= LONGEST_EXIT


def test_no_build_overwrites_the_users_image() -> None:
    services = yaml.safe_load((ROOT / "compose.yaml").read_text("utf-8"))["services"].values()

    assert [service["image"] for service in services if "build" in service] == ["countermand:latest"]


def test_every_mounted_file_exists() -> None:
    mounted = [volume.split(":")[0] for service in SERVICES.values() for volume in service.volumes]
    paths = [ROOT / path for path in mounted if path.startswith("./")]

    assert len(paths) > 5
    assert [path for path in paths if not path.is_file()] == []


def test_temporal_has_the_settings_of_the_embedded_server() -> None:
    dynamic = yaml.safe_load((ROOT / "deploy" / "temporal.yaml").read_text("utf-8"))
    embedded = [setting.replace('"', "") for setting in LOW_LATENCY if "=" in setting]

    assert len(embedded) == len(LOW_LATENCY) / 2
    assert {f"{name}={values[0]['value']}" for name, values in dynamic.items()} >= set(embedded)


def metrics_of_the_dashboard(prefix: str) -> set[str]:
    dashboard = (ROOT / "deploy" / "observe" / "dashboard.json").read_text("utf-8")
    return {name.removesuffix("_bucket") for name in re.findall(rf"\b{prefix}_\w+", dashboard)}


def test_the_dashboard_shows_documented_metrics() -> None:
    documented = re.findall(r"`(countermand_\w+)`", (ROOT / "docs/guides/telemetry.md").read_text("utf-8"))

    assert len(metrics_of_the_dashboard("countermand")) > 5
    assert metrics_of_the_dashboard("countermand") <= set(documented)
