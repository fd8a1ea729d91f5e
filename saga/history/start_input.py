"""What a workflow was started with, read from its history."""

from typing import TypeVar

from temporalio import workflow
from temporalio.client import Client

InputT = TypeVar("InputT")


@workflow.defn(name="StoredData")
class StoredData:
    """Keeps its input, such as a page of a batch or a part of a file, where every worker can read it."""

    @workflow.run
    async def run(self, _data: object) -> None:
        """Do nothing."""


async def read_start_input(
    client: Client, workflow_id: str, input_type: type[InputT], *, run_id: str | None = None
) -> InputT:
    """The argument of a workflow's run, by default of its newest one.

    Raises:
        RPCError: The workflow does not exist, or Temporal does not respond.
    """
    events = client.get_workflow_handle(workflow_id, run_id=run_id).fetch_history_events(page_size=1)
    started = (await anext(events)).workflow_execution_started_event_attributes
    (value,) = await client.data_converter.decode(started.input.payloads, [input_type])
    return value
