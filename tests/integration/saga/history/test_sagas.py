"""The sagas that Temporal lists."""

from datetime import timedelta

from temporalio.client import Client

from countermand import Principal, SagaOptions
from countermand.saga.history.search_attributes import initial_state
from countermand.saga.model.workflow_ids import REVOKE
from countermand.saga.recovery.namespace import register_search_attributes
from countermand.saga.recovery.sagas import list_saga_ids
from countermand.testing.waiting import until
from tests.support.servers.namespaces import new_namespace


async def test_transactions_of_the_gateway_are_left_to_it_even_if_revoked(temporal_local: Client) -> None:
    client = await new_namespace(temporal_local, retention=timedelta(days=1))
    await register_search_attributes(client)
    # No worker is needed: lists show workflows as soon as they are started.
    for kind, name in (("GatewaySaga", "notes"), ("RevokeSaga", f"{REVOKE}notes"), ("RevokeSaga", f"{REVOKE}order")):
        await client.start_workflow(
            kind, id=name, task_queue="unserved", search_attributes=initial_state(SagaOptions(), Principal())
        )

    async def all_listed() -> bool:
        return (await client.count_workflows("SagaState IS NOT NULL")).count == 3

    await until(all_listed)
    assert await list_saga_ids(client) == {"order"}
