"""What every history of our tests must pass: it replays, and it is a path of the protocol's model."""

from collections.abc import Iterable, Sequence

from temporalio.client import Client, WorkflowHistory

from countermand.saga.model.toolset import tools_of
from tests.protocol.history import check_history
from tests.support.sagas.env import replay_workflows


async def check_workflows(client: Client, workflow_ids: Iterable[str], workflows: Sequence[type] = ()) -> None:
    """Replay the newest run of each workflow, and check it against the model. ``workflows`` are a test's own."""
    await check_protocol(client, await replay_workflows(client, workflow_ids, workflows))


async def check_protocol(client: Client, histories: Iterable[WorkflowHistory]) -> None:
    """Check that sagas did only what the model allows."""
    for history in histories:
        checked = await check_history(history.events, client.data_converter, tools_of(client))
        assert checked.event is None, f"{history.workflow_id}, event {checked.event}: {checked.message}"
