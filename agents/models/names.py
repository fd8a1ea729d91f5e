"""The names of chat models, and what a name requires: a file, a package, an API key.

A name's prefix, before the colon, is ``script``, a provider such as ``openai``, or the demo's ``stub``.
"""

import os
import re
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from countermand._imports import install_command
from countermand.agents.models.failures import ModelUnavailable
from countermand.tools.demo import load_demo

if TYPE_CHECKING:  # loading it takes a second
    from langchain_core.language_models import BaseChatModel

ALLOW_REQUESTS = "COUNTERMAND_ALLOW_MODEL_REQUESTS"
"""The variable that forbids requests to real models if it is 0, as in tests."""


class _ModelProvider(NamedTuple):
    """A provider whose package is an extra of Countermand, and the variable with its API key."""

    package: str
    key: str | None


_PROVIDERS = {
    "openai": _ModelProvider("langchain_openai", "OPENAI_API_KEY"),
    "anthropic": _ModelProvider("langchain_anthropic", "ANTHROPIC_API_KEY"),
    "ollama": _ModelProvider("langchain_ollama", None),
}


def stub_model(persona: str) -> BaseChatModel:
    """Create the demo's model. Raises ``ModelUnavailable`` without the demo, or for an unknown persona."""
    demo = load_demo()
    if demo is None:
        raise ModelUnavailable(
            "the stub belongs to the demo, which is not installed: use script:PATH or provider:model"
        )
    return demo.stub(persona)


def check_model_name(name: str) -> None:
    """Check the form of a model's name, and its script, before anything is started.

    Raises:
        ModelUnavailable: The name is invalid; the message lists the valid forms.
    """
    kind, _, rest = name.partition(":")
    if kind == "stub":
        stub_model(rest)
    elif kind == "script":
        # This is imported late, because the base class of all models takes a second to load.
        from countermand.agents.models.clients import scripted_model  # noqa: PLC0415

        scripted_model(name, Path(rest))
    elif not re.fullmatch(r"[a-z0-9_]+:\S+", name):
        forms = "stub, script:PATH, provider:model"
        raise ModelUnavailable(f"{name[:80]!r} is not a model's name: use one of {forms}")


def with_absolute_paths(name: str) -> str:
    """A model's name with absolute paths: the worker that creates the model runs in another folder."""
    kind, _, rest = name.partition(":")
    if kind == "script" and rest:
        return f"script:{Path(rest).absolute()}"
    return name


def check_provider(name: str) -> None:
    """Check that a model's provider exists, and that this process has its package and its key.

    Raises:
        ModelUnavailable: The message says what to install, set or correct.
    """
    kind = name.partition(":")[0]
    if kind in {"script", "stub"}:
        return
    if os.environ.get(ALLOW_REQUESTS) == "0":
        raise ModelUnavailable(
            f"{name}: requests to real models are not allowed: use script:PATH, or set {ALLOW_REQUESTS}=1"
        )
    known = _PROVIDERS.get(kind)
    if known is None:
        # LangChain may know this provider, and creating its client is the check. The import takes a second.
        from countermand.agents.models.clients import create_client  # noqa: PLC0415

        create_client(name)
        return
    if find_spec(known.package) is None:
        raise ModelUnavailable(f"{name}: its client is not installed: {install_command(kind)}")
    if known.key is not None and not os.environ.get(known.key):
        raise ModelUnavailable(f"{name}: set {known.key} where the worker runs, and restart the worker")


def reports_finish_reason(name: str, *, streamed: bool) -> bool:
    """Whether the provider gives every complete response a finish reason, so that one without it broke off."""
    kind = name.partition(":")[0]
    # Only a stream can end early without an error. Ollama's client streams even if its caller does not.
    return kind == "ollama" or (streamed and kind in _PROVIDERS)
