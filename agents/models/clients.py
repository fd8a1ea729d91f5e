"""The clients of providers and scripts, with their errors as ``ModelUnavailable``."""

import json
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Annotated, Any, cast

from langchain.chat_models import init_chat_model
from langchain_core.language_models import BaseChatModel
from pydantic import Field, TypeAdapter, ValidationError

from countermand.agents.models.failures import ModelUnavailable
from countermand.agents.models.scripted import ScriptedModel, load_script
from countermand.saga.model.exception_formatting import as_one_line

TIMEOUT = "COUNTERMAND_MODEL_TIMEOUT"
"""The variable for the seconds that a model may be silent; a response that keeps arriving may take longer."""

WINDOW = "COUNTERMAND_MODEL_WINDOW"
"""The variable for the context window of Ollama's models, in tokens."""

_SECONDS = TypeAdapter[float](Annotated[float, Field(gt=0, le=3_600)])
_TOKENS = TypeAdapter[int | None](Annotated[int | None, Field(ge=1_000)])


def _with_timeout(timeout: float) -> Mapping[str, Any]:
    return {"timeout": timeout}


def _openai_options(timeout: float) -> Mapping[str, Any]:
    # Without ``stream_usage``, the client omits usage from streams if a base URL is set. It also has a limit of its own
    # for the silence between two chunks, which would otherwise stay at its default.
    return {**_with_timeout(timeout), "stream_usage": True, "stream_chunk_timeout": timeout}


def _ollama_options(timeout: float) -> Mapping[str, Any]:
    # Ollama's client ignores the options of the others, and never retries. Its server silently cuts a prompt that has
    # more than ``num_ctx`` tokens.
    return {"client_kwargs": {"timeout": timeout}, "num_ctx": configured_window()}


_OPTIONS: Mapping[str, Callable[[float], Mapping[str, Any]]] = {"openai": _openai_options, "ollama": _ollama_options}
"""The options of a provider's client for a timeout; ``_with_timeout`` for all others."""


def create_client(name: str) -> BaseChatModel:
    """Create LangChain's client for a provider's model.

    Raises:
        ModelUnavailable: The provider is unknown, or its package or a setting is missing.
    """
    kind = name.partition(":")[0]
    options = _OPTIONS.get(kind, _with_timeout)
    try:
        return cast("BaseChatModel", init_chat_model(name, **options(silence_timeout())))
    except Exception as error:
        # Each client has its own errors for a missing key or an unknown name.
        raise ModelUnavailable(f"{name}: {as_one_line(error)}") from error


def silence_timeout() -> float:
    """Read the model timeout, in seconds, from the environment. Raises ``ModelUnavailable`` if it is invalid."""
    return _read_variable(TIMEOUT, _SECONDS, 120, "seconds, such as 300")


def configured_window() -> int | None:
    """Read the context window, in tokens, from the environment. Raises ``ModelUnavailable`` if it is invalid."""
    return _read_variable(WINDOW, _TOKENS, None, "tokens, such as 32768")


def _read_variable[T](name: str, valid: TypeAdapter[T], default: T, unit: str) -> T:
    try:
        return valid.validate_python(os.environ.get(name) or default)
    except ValidationError as error:
        reason = error.errors()[0]["msg"]
        raise ModelUnavailable(f"{name}: {reason}: set it to a number of {unit}, where the worker runs") from error


def scripted_model(name: str, path: Path) -> ScriptedModel:
    """The model that follows a YAML script, or the recorded messages in a JSON file."""
    if not path.is_file():
        raise ModelUnavailable(f"script {str(path)!r} does not exist")
    if path.suffix != ".json":
        return ScriptedModel(steps=load_script(path), source=name)
    try:
        recording: Any = json.loads(path.read_bytes())
        # The file has a list of messages, or an object such as a request or a graph's state that contains them.
        match recording:
            case {"messages": messages}:
                return ScriptedModel.from_messages(messages)
            case _:
                return ScriptedModel.from_messages(recording)
    except (OSError, ValueError, TypeError) as error:
        raise ModelUnavailable(f"recording {path}: {as_one_line(error)}") from error
