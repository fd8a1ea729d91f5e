"""What the tests of declarations share."""

import uuid
from datetime import timedelta

from pydantic import BaseModel

from countermand import Countermand, SagaReport, TenantScope

SOON = timedelta(milliseconds=50)


async def revoked(sagas: Countermand, tool, **args) -> SagaReport:
    """Commit one call, and revoke it. Its undo then has only what the saga has recorded."""
    async with Countermand(tool, name=uuid.uuid4().hex, settings=sagas.settings) as own:
        async with own.transaction() as saga:
            await tool.ainvoke(args)
        await (await own.client()).get_workflow_handle(saga.id).result()
        return await own.arevoke(saga.id, by="ada", reason="not needed", scope=TenantScope())


class ShopError(Exception):
    pass


class Order(BaseModel):
    total: int
