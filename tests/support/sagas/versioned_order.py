"""Two versions of a workflow whose plan changed: neither can replay the other's histories."""

from temporalio import workflow

from countermand import SagaReport
from countermand.saga import workflow_saga

with workflow.unsafe.imports_passed_through():
    from tests.support.providers import faulty_tools

OK = faulty_tools.CallFaults()


class _Paused:
    """Waits in the middle of the order until it is resumed."""

    def __init__(self) -> None:
        self.resumed = False

    @workflow.signal
    def resume(self) -> None:
        self.resumed = True


@workflow.defn(name="VersionedOrder")
class PayFirst(_Paused):
    @workflow.run
    async def run(self) -> SagaReport:
        async with workflow_saga() as saga:
            await saga.run(faulty_tools.hold_money_slowly, OK)
            await workflow.wait_condition(lambda: self.resumed)
            await saga.run(faulty_tools.hold_stock_slowly, OK)
        return saga.report()


@workflow.defn(name="VersionedOrder")
class ReserveFirst(_Paused):
    @workflow.run
    async def run(self) -> SagaReport:
        async with workflow_saga() as saga:
            await saga.run(faulty_tools.hold_stock_slowly, OK)
            await saga.run(faulty_tools.hold_money_slowly, OK)
            await saga.run(faulty_tools.hold_stock_slowly, OK)
        return saga.report()
