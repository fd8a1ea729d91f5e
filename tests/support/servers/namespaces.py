"""Separate namespaces, for tests that list sagas."""

import uuid
from datetime import timedelta

from google.protobuf.duration_pb2 import Duration
from temporalio.api.operatorservice.v1 import ListSearchAttributesRequest
from temporalio.api.workflowservice.v1 import RegisterNamespaceRequest
from temporalio.client import Client
from temporalio.service import RPCError

from countermand.saga.model.toolset import tools_of
from countermand.saga.recovery.namespace import TEST_NAMESPACE
from countermand.testing.servers import until
from tests.support.plans import PlansPlugin


async def new_namespace(client: Client, *, retention: timedelta, has_one_database: bool = False) -> Client:
    """A client of a new namespace with the same temporary database, still without custom search attributes."""
    name = f"test-{uuid.uuid4().hex[:12]}"
    data = {} if has_one_database else {TEST_NAMESPACE: "true"}
    kept = Duration()
    kept.FromTimedelta(retention)
    await client.workflow_service.register_namespace(
        RegisterNamespaceRequest(namespace=name, workflow_execution_retention_period=kept, data=data)
    )
    theirs = await Client.connect(
        client.service_client.config.target_host,
        namespace=name,
        plugins=[PlansPlugin(tools_of(client)), *client.config()["plugins"][1:]],
    )

    async def known() -> bool:
        # The server's services learn of a new namespace at different times.
        try:
            await theirs.operator_service.list_search_attributes(ListSearchAttributesRequest(namespace=name))
            await theirs.count_workflows()
        except RPCError:
            return False
        return True

    await until(known)
    return theirs
