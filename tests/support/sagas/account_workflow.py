"""A workflow that imports its tools as any other module, as in the README."""

from temporalio import workflow

from countermand import SagaRolledBack
from countermand.saga import served_tools, workflow_saga
from tests.support.providers.account_tools import CHARGES, Charge


@workflow.defn
class ChargeAccount:
    """Charges an account, or else the worker's; returns why it could not."""

    @workflow.run
    async def run(self, account: str) -> str:
        try:
            async with workflow_saga() as saga:
                await saga.run(CHARGES[account] if account else served_tools()["charge"], Charge())
        except SagaRolledBack as error:
            return error.message
        return "committed"
