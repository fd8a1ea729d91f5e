"""The later segments of a saga's ledger, as tests wait for them, query them and terminate them."""

from temporalio.client import Client, WorkflowHandle

from countermand.saga.history.segments import locate
from countermand.saga.ledger.decisions import ResidualsReport
from countermand.saga.model.reports import SagaReport
from countermand.saga.recovery.send import after_first_round
from countermand.saga.recovery.settle import SettleSaga


async def newest_segment(client: Client, saga_id: str) -> WorkflowHandle[SettleSaga, ResidualsReport]:
    segments = await locate(client, saga_id)
    assert segments is not None
    assert segments.later, f"{saga_id} has no later segment"
    return client.get_workflow_handle_for(SettleSaga.run, segments.later[-1].id)


async def has_segment(client: Client, saga_id: str) -> bool:
    segments = await locate(client, saga_id)
    return segments is not None and bool(segments.later)


async def rolled_back(client: Client, saga_id: str) -> SagaReport:
    """The report of a recovery or a revocation that has been started, after the undos that could run at once."""
    await newest_segment(client, saga_id)
    report = await after_first_round(client, saga_id)
    assert report is not None
    return report


async def segment_ended(client: Client, saga_id: str) -> ResidualsReport:
    """Wait until a saga's newest segment has closed."""
    return await (await newest_segment(client, saga_id)).result()
