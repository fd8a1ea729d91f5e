"""Scripts and cassettes as the model of your own graph."""

from langchain_core.language_models import BaseChatModel

from countermand.agents.models.resolve import resolve_model


def load_model(name: str) -> BaseChatModel:
    """Create the chat model with a name that ``--model`` takes, for ``create_agent`` or any node.

    Args:
        name: ``script:PATH``, ``cassette:PATH``, or to record one, ``cassette:PATH?mode=once&model=provider:name``.
            A cassette ignores what matches a regular expression in ``?volatile=``, such as a date in the prompt.

    Raises:
        ModelUnavailable: The name or its file is invalid.
    """
    return resolve_model(name, {})
