"""Creates chat models by name."""

from pathlib import Path
from typing import cast

from langchain_core.language_models import BaseChatModel

from countermand.agents.models.cassette import CassetteModel, CassetteName, Mode, cassette_at
from countermand.agents.models.clients import create_client, scripted_model
from countermand.agents.models.names import check_model_name, check_provider
from countermand.agents.packs import Models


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
        # With fallbacks or a config it is no BaseChatModel, but forwards to one.
        return cast("BaseChatModel", model(rest) if callable(model) else model)
    if kind == "script":
        return scripted_model(name, Path(rest))
    if kind == "cassette":
        return _cassette_model(CassetteName.parse(rest), models)
    return create_client(name)


def _cassette_model(name: CassetteName, models: Models) -> CassetteModel:
    cassette = cassette_at(name.path.absolute())
    records = name.mode is Mode.ALL or (name.mode is Mode.ONCE and not name.path.is_file())
    live_model = resolve_model(name.model, models) if name.model and records else None
    if name.mode is Mode.ALL:
        cassette.erase_once()
    return CassetteModel(cassette=cassette, live_model=live_model, volatile=name.volatile.pattern)


# Scripts and cassettes as the model of your own graph.


def load_model(name: str) -> BaseChatModel:
    """Create the chat model with a name that ``--model`` takes, for ``create_agent`` or any node.

    Args:
        name: ``script:PATH``, ``cassette:PATH``, or to record one, ``cassette:PATH?mode=once&model=provider:name``.
            A cassette ignores what matches a regular expression in ``?volatile=``, such as a date in the prompt.

    Raises:
        ModelUnavailable: The name or its file is invalid.
    """
    return resolve_model(name, {})
