"""Point the clients of model providers to a local server."""

import pytest

from countermand.agents.models.names import ALLOW_REQUESTS
from tests.support.model_server import Provider


def use_provider(provider: Provider, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the real clients of this process call a local server."""
    monkeypatch.setenv(ALLOW_REQUESTS, "1")
    monkeypatch.setenv("OPENAI_API_KEY", "nobodys")
    monkeypatch.setenv("OPENAI_BASE_URL", f"{provider.url}/v1")
    monkeypatch.setenv("ANTHROPIC_API_KEY", "nobodys")
    monkeypatch.setenv("ANTHROPIC_BASE_URL", provider.url)
    monkeypatch.setenv("OLLAMA_HOST", provider.url)


def model_at(kind: str, provider: Provider) -> str:
    """A unique name, because workers cache a model's client, with the server's address, by its name."""
    return f"{kind}:test-{provider.url.rpartition(':')[2]}"
