"""A revocation from Python reaches the saga of a principal only if it names a scope."""

import uuid
from collections.abc import AsyncGenerator
from pathlib import Path

import pytest

from countermand import Countermand, Principal, Selection, TenantScope, operations
from tests.support.own_graphs import Desk, simulated_settings

ADA = Principal(user="ada")
MISSING = "scope= is missing.*Principal.*TenantScope"


@pytest.fixture
async def own(desk: Desk, tmp_path: Path) -> AsyncGenerator[Countermand]:
    async with Countermand(desk.book, name=uuid.uuid4().hex, settings=simulated_settings(tmp_path)) as sagas:
        yield sagas


async def _book(sagas: Countermand, desk: Desk, what: str, principal: Principal | None = None) -> str:
    async with sagas.transaction(principal=principal or Principal()) as saga:
        await desk.book.ainvoke({"what": what})
    return saga.id


@pytest.mark.parametrize("owner", [ADA, Principal(tenant="acme")], ids=["a user", "a tenant"])
async def test_no_entry_point_reaches_a_principals_saga(own: Countermand, desk: Desk, owner: Principal) -> None:
    saga = await _book(own, desk, "seat", owner)
    everyone = TenantScope(tenant=owner.tenant)
    selection = Selection(id=saga, tenant=owner.tenant)
    preview = await own.apreview_revoke(selection, by="grace", scope=everyone)

    with pytest.raises(ValueError, match=MISSING):
        await own.arevoke(saga, by="ada", reason="unwanted")
    with pytest.raises(ValueError, match=MISSING):
        await operations.revoke(await own.client(), saga, by="1", actor="operator:grace", reason="unwanted")
    with pytest.raises(ValueError, match=MISSING):
        await own.apreview_revoke(selection, by="ada")
    with pytest.raises(ValueError, match=MISSING):
        await own.aconfirm_revoke(preview.id, by="ada", reason="unwanted")
    assert desk.booked == ["seat"]

    await own.aconfirm_revoke(preview.id, by="grace", reason="unwanted", scope=everyone)
    assert desk.booked == []


async def test_sagas_without_a_principal_need_no_scope_unless_a_users_saga_matches(
    own: Countermand, desk: Desk
) -> None:
    await _book(own, desk, "seat", ADA)
    first, second = await _book(own, desk, "room"), await _book(own, desk, "taxi")

    for selection in (Selection(last=True), Selection(tool="book"), Selection(user="ada")):
        with pytest.raises(ValueError, match=MISSING):
            await own.apreview_revoke(selection, by="ada")
    await own.arevoke(first, by="grace", reason="unwanted")
    preview = await own.apreview_revoke(Selection(id=second), by="grace")
    await own.aconfirm_revoke(preview.id, by="grace", reason="unwanted")

    assert desk.booked == ["seat"]
