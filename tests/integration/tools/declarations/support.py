"""What the tests of declarations share."""

import uuid
from collections.abc import Callable
from datetime import timedelta

import pytest
from pydantic import BaseModel

from countermand import Countermand, SagaReport, SagaRolledBack, TenantScope

SOON = timedelta(milliseconds=50)


def rolled_back_after(sagas: Countermand, work: Callable[[], object]) -> SagaReport:
    with pytest.raises(SagaRolledBack) as raised, sagas.transaction():  # noqa: PT012 - the block fails at either line
        work()
        raise RuntimeError("a later step fails")
    return raised.value.report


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
