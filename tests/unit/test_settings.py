"""Settings from the environment, and from a profile of Temporal's configuration file."""

from pathlib import Path

import pytest
from pydantic import SecretStr

from countermand.runtime.client import load_profile
from countermand.settings import Settings

PROFILES = """
[profile.production]
address = "temporal.example:7233"
namespace = "orders"
api_key = "key"
"""


@pytest.fixture
def profiles(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    path = tmp_path / "temporal.toml"
    path.write_text(PROFILES)
    monkeypatch.setenv("TEMPORAL_CONFIG_FILE", str(path))


@pytest.mark.usefixtures("profiles")
def test_a_named_profile_sets_address_namespace_and_credentials(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COUNTERMAND_TEMPORAL_PROFILE", "production")

    settings = Settings()
    profile = load_profile(settings)

    assert (settings.temporal_host, settings.namespace, settings.embedded) == ("temporal.example:7233", "orders", False)
    assert (profile.get("api_key"), profile.get("tls")) == ("key", True)


@pytest.mark.usefixtures("profiles")
def test_countermands_variables_take_precedence_over_the_profile(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COUNTERMAND_TEMPORAL_PROFILE", "production")
    monkeypatch.setenv("COUNTERMAND_NAMESPACE", "returns")

    assert Settings().namespace == "returns"


@pytest.mark.usefixtures("profiles")
def test_without_a_named_profile_commands_use_embedded_servers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TEMPORAL_PROFILE", "production")

    assert Settings().embedded


def test_another_process_gets_the_same_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    settings = Settings(
        notify_urls=SecretStr("json://example.com"), callback_secret=SecretStr("s" * 32), model_prices=None
    )

    for variable, value in settings.environment.items():
        monkeypatch.setenv(variable, value)

    assert Settings().model_dump() == settings.model_dump()
