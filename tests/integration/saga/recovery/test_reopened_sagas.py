"""An operator has given up a room's cancellation. Whatever is reopened later, the saga still lists that room."""

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import suppress
from pathlib import Path

import pytest
from temporalio.client import Client

from countermand import Call, Countermand, SagaRolledBack, SagaState, StepContext, compensable
from countermand.cli.options.sagas import temporal_client
from countermand.saga.ledger.decisions import ResidualAction, ResidualDecision
from countermand.saga.model.idempotency_keys import undo_key_of
from countermand.saga.model.pending import StepCompletion
from countermand.saga.model.toolset import tools_of
from countermand.saga.recovery.completion_delivery import complete
from countermand.saga.recovery.reconcile import reconcile, repair
from countermand.saga.recovery.send import decide
from countermand.tools import ListedEffect
from tests.support.own_graphs import simulated_settings
from tests.support.sagas.segments import newest_segment, segment_ended


class Hotel:
    """A provider that cancels no room, and whose first refund fails after it was reported as done."""

    def __init__(self) -> None:
        self.rooms: list[str] = []
        self.charges: list[ListedEffect] = []
        self.refunds = 0

        async def cannot_cancel(_call: Call) -> bool:
            return False

        async def refund(_call: Call) -> None:
            if self.refunds:
                self.charges.clear()
            self.refunds += 1

        async def list_charges() -> list[ListedEffect]:
            return self.charges

        @compensable(undo=cannot_cancel)
        async def book(call: StepContext) -> None:
            self.rooms.append(call.step_key)

        @compensable(undo=refund, list_effects=list_charges)
        async def charge(call: StepContext) -> None:
            self.charges.append(ListedEffect(key=call.step_key, kind="charge", id="1"))

        self.book = book
        self.charge = charge

    async def fail_an_order(self, sagas: Countermand, *, rooms: int = 1) -> str:
        """Book and pay, roll that back, and give up the last room. Returns the saga's id."""
        saga = sagas.transaction()
        with suppress(SagaRolledBack):
            async with saga:
                for _ in range(rooms):
                    await self.book.ainvoke({})
                await self.charge.ainvoke({})
                raise LookupError
        await resolve(sagas, saga.id, rooms, ResidualAction.GIVE_UP)
        return saga.id


async def resolve(sagas: Countermand, saga_id: str, step_no: int, choice: ResidualAction) -> None:
    decision = ResidualDecision(step_no=step_no, choice=choice, by="grace", reason="the guest has agreed")
    await decide(await sagas.client(), saga_id, decision)


async def outcome(sagas: Countermand, saga_id: str) -> tuple[SagaState, list[str]]:
    report = await sagas.areport(saga_id)
    return report.state, [residual.tool for residual in report.residuals]


async def repair_all(client: Client, task_queue: str) -> None:
    await repair(client, await reconcile(client), task_queue=task_queue)


FindFailedRefund = Callable[[Hotel, Countermand, str], Awaitable[None]]


async def by_reconciliation(_hotel: Hotel, sagas: Countermand, _saga_id: str) -> None:
    await repair_all(await sagas.client(), sagas.task_queue)


async def by_webhook(hotel: Hotel, sagas: Countermand, saga_id: str) -> None:
    (charge,) = hotel.charges
    assert charge.key
    failure = StepCompletion(key=undo_key_of(charge.key), status="failed", reason="bounced", saga_id=saga_id)
    await complete(await sagas.client(), failure)


@pytest.fixture
def hotel() -> Hotel:
    return Hotel()


@pytest.fixture
async def sagas(hotel: Hotel, tmp_path: Path) -> AsyncGenerator[Countermand]:
    async with Countermand(hotel.book, hotel.charge, name="hotel", settings=simulated_settings(tmp_path)) as sagas:
        yield sagas


@pytest.mark.parametrize("has_ended", [False, True], ids=["at once", "after its segment has ended"])
@pytest.mark.parametrize("find_failed_refund", [by_reconciliation, by_webhook])
async def test_a_failed_refund_keeps_the_room_listed(
    hotel: Hotel, sagas: Countermand, find_failed_refund: FindFailedRefund, has_ended: bool
) -> None:
    client = await sagas.client()
    saga_id = await hotel.fail_an_order(sagas)
    if has_ended:
        await segment_ended(client, saga_id)

    await find_failed_refund(hotel, sagas, saga_id)
    await resolve(sagas, saga_id, 2, ResidualAction.RETRY)

    assert (len(hotel.rooms), hotel.charges) == (1, [])
    assert await outcome(sagas, saga_id) == (SagaState.PARTLY_COMPENSATED, ["book"])


async def test_an_orphan_with_the_rooms_number_does_not_replace_it(hotel: Hotel, sagas: Countermand) -> None:
    client = await sagas.client()
    saga_id = await hotel.fail_an_order(sagas)
    await segment_ended(client, saga_id)
    hotel.charges[:] = [ListedEffect(key=hotel.rooms[0], kind="charge", id="2")]

    await repair_all(client, sagas.task_queue)
    hotel.charges.clear()
    await resolve(sagas, saga_id, 1, ResidualAction.DONE_BY_HAND)

    assert await outcome(sagas, saga_id) == (SagaState.PARTLY_COMPENSATED, ["book"])


@pytest.mark.parametrize("find_failed_refund", [by_reconciliation, by_webhook])
async def test_a_failed_refund_continues_a_terminated_segment(
    hotel: Hotel, sagas: Countermand, find_failed_refund: FindFailedRefund
) -> None:
    saga_id = await hotel.fail_an_order(sagas, rooms=2)
    await (await newest_segment(await sagas.client(), saga_id)).terminate()

    await find_failed_refund(hotel, sagas, saga_id)
    await resolve(sagas, saga_id, 3, ResidualAction.RETRY)

    assert (len(hotel.rooms), hotel.charges) == (2, [])
    assert await outcome(sagas, saga_id) == (SagaState.NEEDS_ATTENTION, ["book", "book"])


async def test_a_repair_needs_neither_a_worker_nor_the_sagas_record(
    hotel: Hotel, tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    settings = simulated_settings(tmp_path)
    async with Countermand(hotel.book, hotel.charge, name="hotel", settings=settings) as sagas:
        client = await sagas.client()
        saga_id = await hotel.fail_an_order(sagas)
        await segment_ended(client, saga_id)

    elsewhere = settings.model_copy(update={"state_folder": tmp_path_factory.mktemp("operator")})
    async with temporal_client(elsewhere, tools_of(client)) as operator:
        await repair_all(operator, sagas.task_queue)

    async with Countermand(hotel.book, hotel.charge, name="hotel", settings=settings) as sagas:
        await resolve(sagas, saga_id, 2, ResidualAction.RETRY)

        assert (len(hotel.rooms), hotel.charges) == (1, [])
        assert await outcome(sagas, saga_id) == (SagaState.PARTLY_COMPENSATED, ["book"])
