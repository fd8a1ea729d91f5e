"""What a Temporal namespace needs for sagas: search attributes, and sufficient retention."""

from datetime import timedelta

from temporalio.api.enums.v1 import IndexedValueType
from temporalio.api.operatorservice.v1 import AddSearchAttributesRequest, ListSearchAttributesRequest
from temporalio.api.workflowservice.v1 import DescribeNamespaceRequest
from temporalio.client import Client

from countermand.saga.history.temporal_queries import SEARCH_ATTRIBUTES

RETENTION_AT_LEAST = timedelta(days=7)
"""The history is the ledger that recovery reads: retention bounds how late a terminated saga can be recovered."""


async def register_search_attributes(client: Client) -> bool:
    """Register the search attributes that are missing; returns whether any was missing."""
    namespace = client.namespace
    known = await client.operator_service.list_search_attributes(ListSearchAttributesRequest(namespace=namespace))
    keyword = IndexedValueType.INDEXED_VALUE_TYPE_KEYWORD
    missing = {key.name: keyword for key in SEARCH_ATTRIBUTES if key.name not in known.custom_attributes}
    if missing:
        request = AddSearchAttributesRequest(namespace=namespace, search_attributes=missing)
        await client.operator_service.add_search_attributes(request)
    return bool(missing)


async def retention(client: Client) -> timedelta:
    """How long the namespace keeps the histories of closed workflows. Raises ``RPCError`` if it does not exist."""
    described = await client.workflow_service.describe_namespace(DescribeNamespaceRequest(namespace=client.namespace))
    return described.config.workflow_execution_retention_ttl.ToTimedelta()
