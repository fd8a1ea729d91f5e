"""An undo may call a declared tool. That effect belongs to no step, and is no orphan either."""

import uuid
from contextlib import suppress
from pathlib import Path

import pytest

from countermand import Call, Countermand, SagaRolledBack, compensable
from countermand.saga.history.runs import read_closed
from countermand.saga.recovery.reconcile import reconcile
from countermand.testing import until
from countermand.tools import ListedEffect
from tests.support.deleted_histories import delete_history
from tests.support.own_graphs import REAL_TEMPORAL, simulated_settings


@pytest.mark.parametrize("has_history", [True, pytest.param(False, marks=pytest.mark.real_temporal)])
async def test_only_the_credit_of_another_system_is_an_orphan(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, has_history: bool
) -> None:
    if not has_history:
        monkeypatch.setenv(REAL_TEMPORAL, "1")
    foreign = str(uuid.uuid5(uuid.NAMESPACE_OID, "another system"))
    credited = [foreign]

    async def list_credits() -> list[ListedEffect]:
        return [ListedEffect(key=key, kind="credit", id=key) for key in credited]

    async def take_back(call: Call) -> None:
        credited.remove(call.key)

    @compensable(undo=take_back, list_effects=list_credits)
    async def credit(idempotency_key: str) -> None:
        credited.append(idempotency_key)

    async def give_back(_call: Call) -> None:
        await credit.ainvoke({})

    @compensable(undo=give_back)
    async def debit() -> None:
        pass

    async with Countermand(credit, debit, name=uuid.uuid4().hex, settings=simulated_settings(tmp_path)) as sagas:
        with suppress(SagaRolledBack):
            async with sagas.transaction() as saga:
                await debit.ainvoke({})
                raise LookupError
        client = await sagas.client()
        if not has_history:
            await until(lambda: read_closed(client, saga.id))
            await delete_history(client, saga.id)

        found = await reconcile(client, [sagas.task_queue])

    assert (len(credited), [finding.key for finding in found.findings]) == (2, [foreign])
