"""What a batch's client and its workflow share: the names of their messages, and the cancellation of lines.

The client can't take these from the workflow's module, which imports LangGraph.
"""

from collections.abc import Iterable

from temporalio.client import Client

from countermand.agents.batch.state import BatchItem
from countermand.saga.history.temporal_queries import bounded_gather, if_found

WAKE = "countermand.wake"
"""The signal that a command has changed the batch."""

WAITS = "countermand.waits"
"""The query for what running lines wait for."""


async def cancel_sagas(client: Client, items: Iterable[BatchItem]) -> None:
    """Ask the sagas of the cancelled lines among these to roll back."""
    await bounded_gather(
        lambda item: if_found(client.get_workflow_handle(item.saga).cancel(reason=item.cancel_reason)),
        [item for item in items if item.cancel_reason],
    )
