"""Creates chat models by name."""

from pathlib import Path
from typing import cast

from langchain_core.language_models import BaseChatModel

from countermand.agents.models.clients import create_client, scripted_model
from countermand.agents.models.names import check_model_name, check_provider
from countermand.saga.model.toolset_extensions import Models


def resolve_model(name: str, models: Models) -> BaseChatModel:
    """Create the chat model with this name.

    Raises:
        ModelUnavailable: See ``check_model_name`` and ``check_provider``.
    """
    check_model_name(name, models)
    check_provider(name, models)
    kind, _, rest = name.partition(":")
    if kind in models:
        model = models[kind]
        # A model with fallbacks or a config is not a ``BaseChatModel``, but forwards to one.
        return cast("BaseChatModel", model(rest) if callable(model) else model)
    if kind == "script":
        return scripted_model(name, Path(rest))
    return create_client(name)


def load_model(name: str) -> BaseChatModel:
    """Create the chat model with a name that ``--model`` takes, for ``create_agent`` or any node.

    Args:
        name: ``script:PATH``, for a YAML script or a recorded conversation in JSON; or ``provider:model``.

    Raises:
        ModelUnavailable: The name or its file is invalid.
    """
    return resolve_model(name, {})
