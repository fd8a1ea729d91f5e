"""A saga that a shipped order has kept whole, and that an operator has accepted, is like any committed saga."""

import asyncio
import uuid
from contextlib import suppress
from pathlib import Path

import pytest

from countermand import Countermand, SagaRolledBack, SagaState, Selection
from countermand.operations import NotRevocable, ResidualAction, ResidualDecision, decide
from countermand.saga.audit.database import read_log
from countermand.saga.audit.keys import KEYRING_FILE, read_keyring
from countermand.saga.audit.log import LOG_FILE
from countermand.saga.audit.verify import reconcile, verify
from countermand.saga.history.runs import read_closed
from countermand.saga.recovery.saga_reader import detail_of, final_states, read_saga
from tests.integration.saga.revocation.shop import Order, Shop
from tests.support.own_graphs import simulated_settings
from tests.support.sagas.segments import segment_ended


def fail_after_shipping(sagas: Countermand, shop: Shop) -> str:
    with suppress(SagaRolledBack), sagas.transaction() as saga:
        shop.place("1")
        shop.pay("1")
        shop.orders["1"].status = "shipped"
        raise LookupError
    return saga.id


async def assert_shown(sagas: Countermand, saga_id: str, state: SagaState, undo: str) -> None:
    """``saga show`` with and without a worker, the record and the audit log agree."""
    client = await sagas.client()
    record = await read_closed(client, saga_id)
    assert record is not None
    details = [await read_saga(client, saga_id), await read_saga(client, saga_id, queries=False), detail_of(record)]
    for detail in details:
        assert (detail.state, detail.residuals) == (state, ())
        assert [(step.compensation, step.conflict) for step in detail.steps] == [(undo, None)] * 2
        assert (detail.cause is None) == (state is SagaState.COMMITTED)

    folder = sagas.settings.state_folder
    states = await final_states(client)
    with read_log(folder / LOG_FILE) as log:
        checked = verify(log, read_keyring(folder / KEYRING_FILE), [])
    assert checked.ok, checked
    assert not reconcile(checked.closed, states)


@pytest.mark.parametrize("how", ["returned", "overruled"])
async def test_an_accepted_saga_is_committed_and_can_be_revoked(tmp_path: Path, how: str) -> None:
    shop = Shop()
    async with Countermand(shop.place, shop.pay, settings=simulated_settings(tmp_path), name=uuid.uuid4().hex) as sagas:
        client = await sagas.client()
        saga_id = await asyncio.to_thread(fail_after_shipping, sagas, shop)
        held = await read_saga(client, saga_id)
        assert (held.state, [each.status for each in held.residuals]) == ("needs_attention", ["conflict", "waiting"])

        accept = ResidualDecision(step_no=1, choice=ResidualAction.ACCEPT, by="ada", reason="it has shipped")
        await decide(client, saga_id, accept)
        await segment_ended(client, saga_id)
        await assert_shown(sagas, saga_id, SagaState.COMMITTED, undo="none")
        # Otherwise reconciliation would take the order for an orphan.
        assert (await read_saga(client, saga_id, queries=False)).state is SagaState.COMMITTED

        with pytest.raises(NotRevocable, match="can no longer be undone"):
            await sagas.arevoke(saga_id, by="ada", reason="not wanted")
        assert shop.orders["1"] == Order("shipped", paid=1)

        if how == "returned":
            shop.orders["1"].status = "packed"
            preview = await asyncio.to_thread(sagas.preview_revoke, Selection(tool="place"), by="ada")
            await asyncio.to_thread(sagas.confirm_revoke, preview.id, by="ada", reason=how)
            assert (await sagas.arevoke(saga_id, by="ada", reason="a repeat")).state == "compensated"
        else:
            await sagas.arevoke(saga_id, by="ada", reason=how, despite_conflicts=True)
            await decide(client, saga_id, ResidualDecision(step_no=1, choice=ResidualAction.OVERWRITE, by="ada"))
            await segment_ended(client, saga_id)
        assert shop.orders["1"] == Order("cancelled", paid=0)
        await assert_shown(sagas, saga_id, SagaState.COMPENSATED, undo="done")
