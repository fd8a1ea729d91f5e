"""Gives the notice of a rollback to the subgraphs that have a memory of their own (``checkpointer=True``).

Such a subagent would otherwise still know that it has booked a seat. It gets the notices that the graph around it has
received since it last ran, when it reads its checkpoint.
"""

from typing import cast

from langchain_core.messages import BaseMessage
from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import CheckpointMetadata, CheckpointTuple

from countermand.agents.langgraph.internals import current_messages
from countermand.agents.langgraph.threads.thread import NAMESPACE_PREFIX
from countermand.agents.messages import NoticeKind, is_notice

_TOLD = "countermand_notices"
"""The entry of a checkpoint's metadata with the ids of the notices that the graph around it had."""


class SubgraphNotices:
    """The notices that the subgraphs of one run have been given."""

    def __init__(self) -> None:
        self._told: dict[str, str] = {}

    def added_to(self, saved: CheckpointTuple | None, config: RunnableConfig) -> CheckpointTuple | None:
        """Return a checkpoint that was just read, with the notices that it lacks."""
        namespace = _namespace_of(config)
        # The namespace of any other subgraph has the id of its task.
        if not namespace or ":" in namespace or namespace.startswith(NAMESPACE_PREFIX):
            return saved
        outer = [message for message in current_messages() if isinstance(message, BaseMessage)]
        notices = [message for message in outer if is_notice(message, NoticeKind.ROLLBACK)]
        self._told[namespace] = " ".join(str(notice.id) for notice in notices)
        if saved is None:
            return None

        told = saved.metadata.get(_TOLD, self._told[namespace]).split()
        missing = [notice for notice in notices if notice.id not in told]
        values = saved.checkpoint["channel_values"]
        if not missing or not isinstance(values.get("messages"), list):
            return saved
        checkpoint = saved.checkpoint.copy()
        checkpoint["channel_values"] = values | {"messages": [*values["messages"], *missing]}
        return saved._replace(checkpoint=checkpoint)

    def noted_in(self, metadata: CheckpointMetadata, config: RunnableConfig) -> CheckpointMetadata:
        """Return the metadata of a checkpoint that is being written, with the notices that it need not get again."""
        told = self._told.get(_namespace_of(config))
        return metadata if told is None else cast("CheckpointMetadata", {**metadata, _TOLD: told})


def _namespace_of(config: RunnableConfig) -> str:
    return config.get("configurable", {}).get("checkpoint_ns", "")
