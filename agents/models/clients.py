"""The clients of providers, scripts and cassettes, with their errors as ``ModelUnavailable``."""

import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Annotated, Any, cast

from langchain.chat_models import init_chat_model
from langchain_core.language_models import BaseChatModel
from pydantic import Field, TypeAdapter, ValidationError

from countermand.agents.models.cassette import Cassette, CassetteName
from countermand.agents.models.failures import ModelUnavailable
from countermand.agents.models.scripted import ScriptedModel, load_script
from countermand.saga.model.wording import as_one_line

TIMEOUT = "COUNTERMAND_MODEL_TIMEOUT"
"""The variable for the timeout of a provider in seconds, by default 60; Temporal retries."""

MAX_TIMEOUT = 80
"""Seconds; ``think``, which calls the model once, has a timeout of 90."""


def _with_timeout(timeout: float) -> Mapping[str, Any]:
    return {"timeout": timeout, "max_retries": 0}


def _openai_options(timeout: float) -> Mapping[str, Any]:
    # Without this, the client omits usage from streams if a base URL is set.
    return {**_with_timeout(timeout), "stream_usage": True}


def _ollama_options(timeout: float) -> Mapping[str, Any]:
    # It ignores the options of the other clients, and never retries.
    return {"client_kwargs": {"timeout": timeout}}


_OPTIONS: Mapping[str, Callable[[float], Mapping[str, Any]]] = {"openai": _openai_options, "ollama": _ollama_options}
"""The options of a provider's client for a timeout; ``_with_timeout`` for all others."""


def check_file(name: str) -> None:
    """Check the script or cassette that a model's name refers to.

    Raises:
        ModelUnavailable: It does not exist or is invalid.
    """
    kind, _, rest = name.partition(":")
    if kind == "script":
        scripted_model(name, Path(rest))
    else:
        Cassette(CassetteName.parse(rest).path)


def create_client(name: str) -> BaseChatModel:
    """Create LangChain's client for a provider's model.

    Raises:
        ModelUnavailable: The provider is unknown, or its package or a setting is missing.
    """
    kind = name.partition(":")[0]
    options = _OPTIONS.get(kind, _with_timeout)
    try:
        return cast("BaseChatModel", init_chat_model(name, **options(_timeout())))
    except Exception as error:
        # Every client raises other errors for a missing key or an unknown name.
        raise ModelUnavailable(f"{name}: {as_one_line(error)}") from error


def _timeout() -> float:
    value = os.environ.get(TIMEOUT, "60")
    try:
        return TypeAdapter(Annotated[float, Field(gt=0, le=MAX_TIMEOUT)]).validate_python(value)
    except ValidationError as error:
        reason = error.errors()[0]["msg"]
        raise ModelUnavailable(
            f"{TIMEOUT}: {reason}: set it to a number of seconds, such as 60, where the worker runs"
        ) from error


def scripted_model(name: str, path: Path) -> ScriptedModel:
    """The model that follows a script."""
    if not path.is_file():
        raise ModelUnavailable(f"script {str(path)!r} does not exist")
    return ScriptedModel(steps=load_script(path), source=name)
