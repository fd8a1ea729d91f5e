"""Creates chat models by name."""

from pathlib import Path

from langchain_core.language_models import BaseChatModel

from countermand.agents.models.clients import create_client, scripted_model
from countermand.agents.models.names import check_model_name, check_provider, stub_model


def load_model(name: str) -> BaseChatModel:
    """Create the chat model with a name that ``--model`` takes, for ``create_agent`` or any node.

    Args:
        name: ``script:PATH``, for a YAML script or a recorded conversation in JSON; or ``provider:model``.

    Raises:
        ModelUnavailable: The name or its file is invalid.
    """
    check_model_name(name)
    check_provider(name)
    kind, _, rest = name.partition(":")
    if kind == "stub":
        return stub_model(rest)
    if kind == "script":
        return scripted_model(name, Path(rest))
    return create_client(name)
