"""Two versions of a workflow whose plan changed: neither can replay the other's histories."""

from dataclasses import replace

from temporalio import workflow

from countermand import SagaReport, transaction
from countermand.saga.model.retries import FORWARD_POLICY

with workflow.unsafe.imports_passed_through():
    from tests.support import faulty_tools

OK = faulty_tools.CallFaults()

# Many sagas on a busy machine need more than the test tools' 0.6 s.
hold_money = replace(faulty_tools.hold_money, policy=FORWARD_POLICY)
hold_stock = replace(faulty_tools.hold_stock, policy=FORWARD_POLICY)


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
        async with transaction() as saga:
            await saga.run(hold_money, OK)
            await workflow.wait_condition(lambda: self.resumed)
            await saga.run(hold_stock, OK)
        return saga.report()


@workflow.defn(name="VersionedOrder")
class ReserveFirst(_Paused):
    @workflow.run
    async def run(self) -> SagaReport:
        async with transaction() as saga:
            await saga.run(hold_stock, OK)
            await saga.run(hold_money, OK)
            await saga.run(hold_stock, OK)
        return saga.report()
