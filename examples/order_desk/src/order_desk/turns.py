"""What the demo's middleware shares: the messages of the current turn, and model calls that are not streamed."""

from collections.abc import Generator, Sequence
from contextlib import contextmanager

from langchain_core.callbacks import CallbackManager
from langchain_core.messages import BaseMessage, HumanMessage
from langchain_core.runnables import ensure_config, patch_config
from langchain_core.runnables.config import var_child_runnable_config
from langgraph.constants import TAG_NOSTREAM


def split_at_last_message(messages: Sequence[BaseMessage]) -> tuple[Sequence[BaseMessage], Sequence[BaseMessage]]:
    """Return the messages before the customer's last one, and the messages from that one on."""
    start = max((place for place, message in enumerate(messages) if isinstance(message, HumanMessage)), default=0)
    return messages[:start], messages[start:]


@contextmanager
def hidden_from_stream() -> Generator[None]:
    """Keep the body's model calls out of the ``messages`` stream. LangGraph sends the answer that the node returns."""
    config = ensure_config()
    # The callbacks carry the tag, because a model that is bound with tags of its own replaces those of the config.
    callbacks = CallbackManager.configure(config.get("callbacks"), inheritable_tags=[TAG_NOSTREAM])
    token = var_child_runnable_config.set(patch_config(config, callbacks=callbacks))
    try:
        yield
    finally:
        var_child_runnable_config.reset(token)
