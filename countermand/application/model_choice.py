"""The argument ``model=`` of a chat or a batch."""

from countermand.agents.chat.served_graph import ServedGraph
from countermand.agents.models.allowed_files import grant_model
from countermand.agents.models.names import check_model_name, with_absolute_paths
from countermand.saga.model.errors import CountermandError
from countermand.settings import Settings


def checked_model(graph: ServedGraph, model: str | None, settings: Settings) -> str:
    """Check a model's name, and return it as workers need it. No model means the graph's own models."""
    if not model:
        return ""
    if not graph.takes_model:
        raise CountermandError(f"the graph {graph.name} has its own models: omit model=, or give it a TurnContext")
    model = with_absolute_paths(model)
    check_model_name(model)
    grant_model(model, settings.state_folder)  # Lets workers open the file of a model like ``script:PATH``.
    return model
